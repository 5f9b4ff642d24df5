#!/usr/bin/env bash
# Tests the packaged release on booted ARM machines, with Debian 13 and its kernels.
#   usage: sudo tests/long/booted/arm.sh [TARGET [SCENARIO…]]      VERBOSE=1 prints the commands' output.
#
#   TARGET    aarch64  a Cortex-A76 with 16 KiB pages, like a Pi 5
#             armv7    a Cortex-A7 with a 32-bit kernel, like a Pi 2
#   SCENARIO  readme, memory, data_root_on_overlay or read_only_root; arm-scenarios.sh describes them
#
# The default is every scenario on both targets. RELEASE names a folder from cross/build.sh. Without it,
# the script builds this tree. The processors are emulated, so no check compares times.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/machine.sh
. tests/lib/registry.sh
. tests/long/guides/lib/blocks.sh
. tests/long/guides/first-cluster.sh
. tests/long/guides/two-machines.sh
. tests/long/booted/system.sh
. tests/long/booted/machines.sh
. tests/long/booted/arm-system.sh
. tests/long/booted/arm-scenarios.sh

select_board() {
  case $1 in
  aarch64)
    emulator=(qemu-system-aarch64 -machine virt -cpu cortex-a76)
    architecture=arm64 triplet=aarch64-linux-gnu kernel_package=linux-image-arm64-16k
    kernel_machine=aarch64 word_bits=64 page_bytes=16384
    ;;
  armv7)
    # The kernel has only 32-bit physical addresses, so the PCI bus must be below 4 GiB.
    emulator=(qemu-system-arm -machine 'virt,highmem=off' -cpu cortex-a7)
    architecture=armhf triplet=arm-linux-gnueabihf kernel_package=linux-image-armmp
    kernel_machine=armv7l word_bits=32 page_bytes=4096
    ;;
  *) die "unknown target '$1': use aarch64 or armv7" ;;
  esac
  processor_options=(console=ttyAMA0)
  cache=$top/target/vm/booted-$1-$(cat tests/long/booted/{,arm-}system.sh tests/{lib,long/guides/lib}/images.sh |
    cksum | cut -d' ' -f1)
}

if [ $# = 0 ]; then
  "$script" aarch64
  exec "$script" armv7
fi
target=$1
[ $# -gt 1 ] || set -- "$target" "${scenarios[@]}"
for scenario in "${@:2}"; do
  [[ " ${scenarios[*]} " = *" $scenario "* ]] || die "unknown scenario '$scenario': use one of ${scenarios[*]}"
done
select_board "$target"
need_packages "${emulator[0]}:qemu-system-arm" dnsmasq:dnsmasq-base ssh:openssh-client socat:socat sfdisk:fdisk \
  mke2fs:e2fsprogs
need_registry
need_arm_system
if [ -z "${RELEASE:-}" ]; then
  cross/build.sh "$target"
  export RELEASE=$top/dist
fi
compgen -G "$RELEASE/skep-*-$target.deb" >/dev/null || die "$RELEASE has no package for $target"
isolate "$@"

clean_up() {
  local status=$?
  set +e
  [ $status = 0 ] || print_diagnostics >&2
  cut_power "${!emulator_pids[@]}"
  stop_network
  rm -rf "$work"
  exit $status
}

work=$(mktemp -d "${TMPDIR:-/tmp}/skeparm.XXXXXX")
trap clean_up EXIT
trap 'exit 1' INT TERM
start_network
for scenario in "${@:2}"; do
  say "== $target: $scenario (at $SECONDS s)"
  "scenario_$scenario"
  cut_power "${!emulator_pids[@]}"
done
say "== $target: passed in $SECONDS s"
