#!/usr/bin/env bash
# Tests isolate.sh and stages.sh.
#   usage: sudo tests/lib/self-test.sh
# shellcheck disable=SC2016,SC2317 # Inner shells expand their scripts, and run_stages calls the stages.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib/tools.sh
. tests/lib/stages.sh
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

# usage: expect DESCRIPTION EXPECTED ACTUAL
expect() { [ "$2" = "$3" ] || die "$1: expected '$2', got '$3'"; }

test_leaks_are_reported() {
  local output leak
  ! output=$(EXIT_SECONDS=0 tests/lib/isolate.sh sh -ec '
    mkdir /run/leak && mount -t tmpfs tmpfs /run/leak
    ip netns add leak
    ip link add leak type bridge
    nft add table ip leak
    mkdir "$(dirname "$(find /sys/fs/cgroup -name cgroup.procs -print -quit)")/skep-leaked"
    sleep 1000 &
    until pgrep -x sleep; do :; done' 2>&1) || die "no leak was reported"
  for leak in 'mount /run/leak' 'netns leak' 'link leak' 'nft table ip leak' 'cgroup .*/skep-leaked' 'process sleep 1000'; do
    grep -qx "$leak" <<<"$output" || die "'$leak' was not reported: $output"
  done
  expect "cgroups after a leak" '' "$(find /sys/fs/cgroup -ignore_readdir_race -name skep-leaked)"
}

# The outer sandbox stands for a machine that has systemd, Docker and skep.
test_the_host_is_hidden() {
  tests/lib/isolate.sh bash -ec '
    export paths="/run/systemd /run/docker.sock /run/skep /etc/skep /etc/docker /var/lib/skep
      /etc/systemd/system/skep.service"
    touch $paths
    SKEP_HOST=a DOCKER_HOST=b tests/lib/isolate.sh sh -ec "
      mkdir \$paths
      test -z \"\$SKEP_HOST\$DOCKER_HOST\"
      test ! -w /usr/bin
      ip netns add first && ip netns del first"
    for path in $paths; do test -f $path; done' || die "the host is not hidden"
}

# An installed skep would report a new device to its managers.
test_devices_stay_inside() {
  tests/lib/isolate.sh sh -ec '
    tests/lib/isolate.sh sh -ec "mknod /dev/inner c 1 3; touch /dev/shm/inner; echo >/dev/inner"
    if rm /dev/inner 2>/dev/null || rm /dev/shm/inner 2>/dev/null; then exit 1; fi' || die "/dev is shared"
}

test_the_exit_status_is_kept() {
  local status=0
  tests/lib/isolate.sh sh -c 'exit 7' || status=$?
  expect "the exit status" 7 $status
}

stage_good() { printf good, >>"$work/ran"; }
stage_absent() { printf absent, >>"$work/ran" && not_run "a tool is missing"; }
stage_bad() {
  printf bad, >>"$work/ran"
  test -e "$work/fixed"
  printf fixed, >>"$work/ran"
}

# usage: expect_run RESUME STAGES_THAT_RUN
expect_run() {
  : >"$work/ran"
  resume=$1 run_stages bad good absent >/dev/null 2>&1
  expect "stages with resume=$1" "$2" "$(<"$work/ran")"
}

test_stages_continue_and_resume() {
  stage_results=$work/results
  expect_run '' bad,good,absent,
  ! none_failed bad good absent || die "the failure was not recorded"
  touch "$work/fixed"
  expect_run 1 bad,fixed,absent,
  none_failed bad good absent || die "the failure outlasted its fix"
  expect_run '' bad,fixed,good,absent,
}

stage_noisy() { seq 5000 && say "a message on standard error"; }
stage_short_failure() { die "the file has changed"; }
stage_long_failure() {
  printf 'test passing_%d ... ok <0.010s>\n' {1..500}
  echo 'test store::broken ... FAILED <0.020s>'
  seq 5000
  echo "thread 'store::broken' (7) panicked at src/store.rs:1:1:"
  printf 'the index went back %05000d\n' 0
  seq 5000
  echo 'the last words'
  return 101
}
stage_many_failures() { printf 'test a ... FAILED\nthread %d panicked at a.rs:1:1:\n' {1..5000} && return 101; }

# Sets `output` to what tests/run.sh would print for a stage.
run_and_report() {
  stage_results=$work/quiet-results
  {
    run_stage_quietly "$1"
    report_stage "$1"
  } >"$work/output" 2>&1
  output=$(<"$work/output")
}

# usage: expect_line DESCRIPTION PATTERN TEXT
expect_line() { grep -qE "$2" <<<"$3" || die "$1: no line matches '$2' in: $3"; }

test_a_stage_without_a_failure_prints_one_line() {
  local output
  run_and_report noisy
  expect "the lines of a passing stage" 1 "$(wc -l <<<"$output")"
  expect_line "the outcome" '^noisy +passed ' "$output"
  expect "the logged lines" 5001 "$(grep -cE '^[0-9]+$|^a message' "$work/noisy.log")"

  run_and_report absent
  expect "the lines of a stage that cannot run" 1 "$(wc -l <<<"$output")"
  expect_line "the reason" '^absent +NOT RUN .* a tool is missing$' "$output"
}

test_a_failing_stage_prints_bounded_details() {
  local output
  run_and_report short_failure
  expect_line "the error" '^error: the file has changed$' "$output"

  run_and_report long_failure
  expect_line "the outcome" '^long_failure +FAILED ' "$output"
  expect_line "the failed test" '^test store::broken \.\.\. FAILED' "$output"
  expect_line "the panic's location" 'panicked at src/store.rs' "$output"
  expect_line "the panic's message" '^the index went back' "$output"
  expect_line "the end of the log" '^the last words$' "$output"
  expect_line "the path of the log" "^full log: $work/long_failure.log$" "$output"
  expect "the longest line" 400 "$(wc -L <<<"$output")"

  run_and_report many_failures
  [ "$(wc -l <<<"$output")" -le 250 ] || die "the details of a failure exceed 250 lines"
}

for name in $(compgen -A function test_); do
  "$name"
  say "ok: $name"
done
