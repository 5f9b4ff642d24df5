#!/usr/bin/env bash
# Follows site.md on booted machines that are copies of one disk image, with Debian's PostgreSQL.
#   usage: sudo tests/long/booted/site.sh          VERBOSE=1 prints the output of the guide's commands.
#
# site-scenario.sh has the steps. SKEP names a static x86_64 binary instead of a release build.
# Three emulated managers lose their leader on a busy host, so this needs an idle machine.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh
. tests/long/guides/lib/blocks.sh
. tests/long/guides/lib/images.sh
. tests/long/guides/first-cluster.sh
. tests/long/booted/system.sh
. tests/long/booted/machines.sh
. tests/long/booted/arm-system.sh
. tests/long/booted/site-system.sh
. tests/long/booted/site-application.sh
. tests/long/booted/site-scenario.sh

cache=$top/target/vm/booted-site-$(cat tests/long/booted/{,arm-,site-}system.sh | cksum | cut -d' ' -f1)

[ "$(uname -m)" = x86_64 ] || not_run "the images hold this machine's programs, and the emulated machines are x86_64"
need_packages qemu-system-x86_64:qemu-system-x86 dnsmasq:dnsmasq-base ssh:openssh-client socat:socat sfdisk:fdisk \
  mke2fs:e2fsprogs mkfs.vfat:dosfstools mcopy:mtools git:git python3:python3 psql:postgresql
need_registry
need_site_system
if [ -z "${SKEP:-}" ]; then
  cross/build.sh x86_64
  SKEP=$(echo "$top"/dist/skep-*-x86_64)
fi
export SKEP
isolate "$@"

clean_up() {
  local status=$?
  set +e
  [ $status = 0 ] || print_site_diagnostics >&2
  cut_power "${!emulator_pids[@]}"
  stop_network
  rm -rf "$work"
  exit $status
}

work=$(mktemp -d "${TMPDIR:-/tmp}/skepsite.XXXXXX")
trap clean_up EXIT
trap 'exit 1' INT TERM
start_network
start_servers
for step in "${steps[@]}"; do
  say "== $step (at $SECONDS s)"
  "$step"
done
check_all_blocks_used site
say "== passed in $SECONDS s"
