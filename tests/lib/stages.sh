# shellcheck shell=bash
# Runs the stages of run.sh and long.sh and summarises their outcomes. Source tools.sh first.
# The stage NAME is the function stage_NAME. It may call not_run.

# Starts an empty results file. It is a file because stages may run in subshells.
begin_stages() {
  stage_results=$1
  : >"$stage_results"
}

minutes() { printf '%d min %02d s' $(($1 / 60)) $(($1 % 60)); }

# Runs a stage and records its outcome. Fails if the stage fails.
# Never call this in a condition (if, && or ||): bash would ignore `set -e` inside the stage.
run_stage() {
  local stage_start=$SECONDS outcome
  say "== $1"
  set +e
  (
    set -e
    "stage_$1"
  )
  case $? in
    0) outcome=passed ;;
    "$NOT_RUN") outcome='NOT RUN' ;;
    *) outcome=FAILED ;;
  esac
  set -e
  printf '%-12s %-7s %12s\n' "$1" "$outcome" "$(minutes $((SECONDS - stage_start)))" |
    tee -a "$stage_results" >&2
  [ "$outcome" != FAILED ]
}

# Prints the outcome of each named stage. A stage without a result is listed as not run.
print_summary() {
  local name line passed=0
  say $'\nstages:'
  for name; do
    line=$(grep "^$name " "$stage_results" | tail -n 1) || printf -v line '%-12s NOT RUN' "$name"
    say "  $line"
    [[ $line != *" passed "* ]] || passed=$((passed + 1))
  done
  say "$passed of $# stages passed in $(minutes "$SECONDS")"
}
