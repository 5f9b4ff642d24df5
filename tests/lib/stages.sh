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

stage_log() { printf '%s/%s.log' "${stage_results%/*}" "$1"; }

# Like run_stage, but all output goes to the stage's log. report_stage prints the outcome.
run_stage_quietly() { (run_stage "$1") >>"$(stage_log "$1")" 2>&1; }

# Prints the parts of a log that explain a failure: at most 250 lines of 400 bytes.
failure_excerpt() {
  local output
  output=$(grep -avE '^$|^test .* \.\.\. ok( <[0-9.]+s>)?$' "$1" | cut -b 1-400) || :
  if [ "$(wc -l <<<"$output")" -le 100 ]; then
    printf '%s\n' "$output"
    return
  fi
  echo "-- failures"
  grep -aE -m 50 'FAILED|^repeat with: ' <<<"$output" || :
  echo "-- panics and errors"
  grep -aE -A 10 'panicked at|seed [0-9]+ FAILED|^(error|warning)[:[]' <<<"$output" | sed -n 1,160p || :
  echo "-- end of the log"
  tail -n 30 <<<"$output"
}

# Prints one line with the outcome of run_stage_quietly. For a failure, it adds an excerpt of the log.
report_stage() {
  local log reason
  log=$(stage_log "$1")
  reason=$(grep -as -m 1 '^not run: ' "$log") || :
  case $(outcome_of "$1") in
    passed) say "$(result_of "$1")" ;;
    'NOT RUN') say "$(result_of "$1")${reason:+  ${reason#not run: }}" ;;
    FAILED)
      say "$(result_of "$1")"
      failure_excerpt "$log" >&2
      say "full log: $log"
      ;;
  esac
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

# Prints how many of the named stages have passed.
print_total() {
  local name passed=0
  for name; do
    [ "$(outcome_of "$name")" != passed ] || passed=$((passed + 1))
  done
  say "$passed of $# stages passed in $(minutes "$SECONDS")"
}

# Prints the outcome of each named stage, and the total.
print_summary() {
  local name
  say $'\nstages:'
  for name; do say "  $(result_of "$name")"; done
  print_total "$@"
}
