# shellcheck shell=bash disable=SC2154 # The caller sets $stage_results.
# Runs the stages of run.sh and long.sh and summarises their outcomes. Source tools.sh first.
# The stage NAME is the function stage_NAME. It may call not_run.
# Outcomes are appended to the file $stage_results, in which a stage's last line counts.

minutes() { printf '%d min %02d s' $(($1 / 60)) $(($1 % 60)); }

# usage: record_outcome NAME OUTCOME [DETAIL]
record_outcome() { printf '%-18s %-7s %12s\n' "$1" "$2" "${3:-}" >>"$stage_results"; }

result_of() { grep -s "^$1 " "$stage_results" | tail -n 1 | grep . || printf '%-18s NOT RUN\n' "$1"; }

outcome_of() { result_of "$1" | grep -oE 'passed|FAILED|NOT RUN'; }

none_failed() {
  local name
  for name; do [ "$(outcome_of "$name")" != FAILED ] || return 1; done
}

# Runs a stage and records its outcome, with $stage_commit if that is set.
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
  record_outcome "$1" "$outcome" "$(printf %12s "$(minutes $((SECONDS - stage_start)))")${stage_commit:+ on $stage_commit}"
  result_of "$1" >&2
}

# Runs stages, also after a failure, and logs each to a dated file beside the results. If $resume is
# set, it leaves out those that passed last time.
run_stages() {
  local name log
  # An interrupted run must not inherit the results of an earlier one.
  [ -n "${resume:-}" ] || for name; do record_outcome "$name" 'NOT RUN'; done
  for name; do
    [ "$(outcome_of "$name")" != passed ] || continue
    log=${stage_results%/*}/$(date -u +%Y-%m-%dT%H%M)-$name.txt
    say "log: $log"
    { uname -srm && run_stage "$name" 2>&1; } | tee "$log"
  done
}

# Prints the outcome of each named stage.
print_summary() {
  local name passed=0
  say $'\nstages:'
  for name; do
    say "  $(result_of "$name")"
    [ "$(outcome_of "$name")" != passed ] || passed=$((passed + 1))
  done
  say "$passed of $# stages passed in $(minutes "$SECONDS")"
}
