#!/usr/bin/env bash
# Follows two-machines.md on two booted machines, with the packaged release and the data on USB disks.
#   usage: sudo tests/long/booted/run.sh          VERBOSE=1 prints the output of the guides' commands.
#
# The machines start on release 0.10.0, and scenario.sh has the steps. RELEASE and PREVIOUS name folders
# from cross/build.sh, of this tree and of 0.10.0; the stage builds those that are not named. The
# processors are emulated, so the checks count writes and never compare times.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh
. tests/long/guides/lib/blocks.sh
. tests/long/guides/lib/images.sh
. tests/long/guides/first-cluster.sh
. tests/long/booted/system.sh
. tests/long/booted/machines.sh
. tests/long/booted/scenario.sh

previous_commit=8d3888f2
cache=$top/target/vm/booted-$(cksum <tests/long/booted/system.sh | cut -d' ' -f1)

[ "$(uname -m)" = x86_64 ] || not_run "the images hold this machine's programs, and the emulated machines are x86_64"
need_packages qemu-system-x86_64:qemu-system-x86 dnsmasq:dnsmasq-base ssh:openssh-client socat:socat sfdisk:fdisk \
  mke2fs:e2fsprogs nginx:nginx-light python3:python3 psql:postgresql
need_registry
need_system
if [ -z "${PREVIOUS:-}" ]; then
  packaged=target/released/packaged-$previous_commit
  mkdir -p "$packaged"
  git archive "$previous_commit" | tar -x -C "$packaged"
  "$packaged/cross/build.sh" x86_64
  export PREVIOUS=$top/$packaged/dist
fi
if [ -z "${RELEASE:-}" ]; then
  cross/build.sh x86_64
  export RELEASE=$top/dist
fi
isolate "$@"

clean_up() {
  local status=$?
  set +e
  [ $status = 0 ] || print_diagnostics >&2
  stop_writer
  cut_power "${!emulator_pids[@]}"
  stop_network
  rm -rf "$work"
  exit $status
}

work=$(mktemp -d "${TMPDIR:-/tmp}/skepbooted.XXXXXX")
trap clean_up EXIT
trap 'exit 1' INT TERM
start_network
for step in "${steps[@]}"; do
  say "== $step (at $SECONDS s)"
  "$step"
done
say "== passed in $SECONDS s"
