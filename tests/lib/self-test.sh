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

for name in $(compgen -A function test_); do
  "$name"
  say "ok: $name"
done
