#!/usr/bin/env bash
# skep under a real systemd without a virtual machine: init, upgrade, an upgrade that is taken back, uninstall.
#   usage: sudo tests/systemd.sh [BINARY]     (default: the debug build; takes some seconds)
#
# systemd is process 1 of namespaces of its own. It sees this machine's files with a layer in memory on top,
# so nothing that it or skep writes is left. For cgroup version 1 and hybrid; tests/vm.sh is for version 2.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
. "$top/tests/lib/tools.sh"
own=/sys/fs/cgroup/systemd/skep-systemd-test-$$

# Makes the machine's files and becomes its process 1.
boot() {
  local work=$1 root=$1/root folder device
  mount --make-rprivate /
  mount -t tmpfs -o size=2G tmpfs "$work"
  mkdir "$work"/{upper,layer,root,proc}
  mount -t overlay -o "lowerdir=/,upperdir=$work/upper,workdir=$work/layer" overlay "$root"
  # Settings of the kernel that are no namespace's own cannot be written.
  mount -t proc proc "$root/proc"
  mount -t proc proc "$work/proc"
  mount --bind "$root/proc/sys" "$root/proc/sys"
  mount -o remount,bind,ro "$root/proc/sys"
  mount --bind "$work/proc/sys/net" "$root/proc/sys/net"
  mount --rbind /sys "$root/sys"
  mount -t tmpfs tmpfs "$root/dev"
  for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
  done
  # No overlay can be mounted on an overlay.
  mkdir -p "$root/var/lib/skep"
  for folder in "$root"/{run,tmp,var/lib/skep}; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done
  # Nothing of what this machine starts at its boot.
  for folder in "$root"/{lib,etc}/systemd/system/*.wants "$root/lib/systemd/system-generators"; do
    [ ! -d "$folder" ] || mount -t tmpfs tmpfs "$folder"
  done
  cp "$SKEP_TESTED" "$root/usr/local/bin/skep"
  # The clone may be invisible inside: below /tmp or /run, or on another file system.
  install -D "$top/tests/systemd.sh" "$root/run/tests/systemd.sh"
  install -D "$top/tests/lib/tools.sh" "$root/run/tests/lib/tools.sh"
  # systemd exits with the unit, even if the script cannot start.
  printf '[Unit]\nSuccessAction=exit\nFailureAction=exit\n' >"$root/etc/systemd/system/tested.service"
  printf '[Service]\nExecStart=/bin/bash %s inside\nStandardOutput=file:%s\nStandardError=inherit\n' \
    /run/tests/systemd.sh /run/said >>"$root/etc/systemd/system/tested.service"
  mkdir "$root/run/old"
  # Shared with who waits outside.
  touch "$root/run/said"
  mount --bind "$SKEP_SAID" "$root/run/said"
  cd "$root"
  pivot_root . run/old
  umount -l /run/old
  exec env -i container=lxc PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    /lib/systemd/systemd --system --unit=tested.service --log-level=err
}

main_pid() { systemctl show --property=MainPID --value skep; }
container() { pgrep -f 'hello$'; }

# It is the same container, and it answers.
goes_on() {
  [ "$(container)" = "$1" ] || die "$2 changed the container: $1, $(container)"
  curl -sf http://127.0.0.1/ >/dev/null || die "no answer after $2"
}

inside() {
  local before daemon said
  export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
  ip link set lo up
  skep init --advertise-addr 127.0.0.1 >/dev/null || die "skep init"
  systemctl is-active -q skep && systemctl is-enabled -q skep || die "the unit is not active and enabled"
  skep service create -q --name web --publish 80:80 skep/hello >/dev/null || die "service create"
  curl -sf --retry 100 --retry-delay 1 --retry-all-errors http://127.0.0.1/ >/dev/null || die "no answer"
  before=$(container) daemon=$(main_pid)

  { cat /usr/local/bin/skep && echo; } >/tmp/new
  skep upgrade /tmp/new || die "skep upgrade"
  [ "$(main_pid)" != "$daemon" ] || die "the daemon was not started again"
  cmp /tmp/new /usr/local/bin/skep || die "the program was not replaced"
  goes_on "$before" "an upgrade"

  printf '#!/bin/sh\n[ "$1" = --version ] && echo skep version 9 && exit\nexit 1\n' >/tmp/bad
  said=$(skep upgrade /tmp/bad 2>&1) && die "a program that does not start was taken: $said"
  [[ $said = *"skep 9 did not get ready"*"runs again"* ]] || die "not told: $said"
  cmp /tmp/new /usr/local/bin/skep && systemctl is-active -q skep || die "the old program does not run again"
  goes_on "$before" "a bad upgrade"

  # As the power leaves it that goes before the new program is ready.
  mv /usr/local/bin/skep /usr/local/bin/skep.before-upgrade
  cp /tmp/bad /usr/local/bin/skep
  chmod 755 /usr/local/bin/skep
  systemctl restart skep || die "an upgrade that was cut off is not taken back"
  cmp /tmp/new /usr/local/bin/skep || die "the program of before is not back"
  goes_on "$before" "an upgrade that was cut off"
  # And as an upgrade leaves it that was ended by force: the daemon that is ready is the one to keep.
  cp /tmp/new /usr/local/bin/skep.before-upgrade
  : >/run/skep-upgrade
  systemctl restart skep || die "the daemon does not start"
  [ ! -e /usr/local/bin/skep.before-upgrade ] && [ ! -e /run/skep-upgrade ] || die "the next boot would go back"

  # A unit as an earlier release has written it follows; one that somebody has changed does not.
  local unit=/etc/systemd/system/skep.service tries
  cp "$unit" /tmp/unit
  python3 -c '
import sys, zlib
text, mark, _ = open(sys.argv[1]).read().rpartition("# skep replaces")
text = text.replace("RestartSec=1s\n", "")
line = open(sys.argv[1]).read().splitlines()[-1][:-8]
open(sys.argv[1], "w").write(text + line + "%08x\n" % zlib.crc32(text.encode()))' "$unit"
  ! cmp -s /tmp/unit "$unit" || die "the unit was not made older"
  systemctl daemon-reload
  systemctl restart skep || die "the daemon does not start"
  for tries in $(seq 100); do cmp -s /tmp/unit "$unit" && break || sleep 0.1; done
  cmp /tmp/unit "$unit" || die "the unit does not follow the release"
  echo "# mine" >>"$unit"
  cp "$unit" /tmp/unit
  systemctl daemon-reload
  systemctl restart skep && sleep 1
  cmp /tmp/unit "$unit" || die "a unit that was changed by hand was replaced"
  goes_on "$before" "another unit"
  ! systemctl restart skep-tasks 2>/dev/null || die "the unit of the containers can be restarted by hand"
  goes_on "$before" "what restarts services after an update"

  skep uninstall --force || die "skep uninstall"
  said=$(find /usr/local/bin /run /etc/systemd /var/lib/skep -mindepth 1 -path '*skep*')
  [ -z "$said" ] || die "this is left: $said"
  ! pgrep -af 'skep (daemon|proxy|shim)|hello$' || die "these processes are left"
  echo "systemd: passed"
}

case ${1:-} in
boot) boot "$2" ;;
inside)
  (inside) || :
  ;;
*)
  need_root tests/systemd.sh
  need_packages /lib/systemd/systemd:systemd python3:python3 ip:iproute2 nft:nftables runc:runc curl:curl strip:binutils pgrep:procps
  [ -d "${own%/*}" ] || not_run "this machine has only cgroup v2; 'tests/long.sh vm' tests the unit there"
  work=$(mktemp -d "${TMPDIR:-/tmp}/skepsystemd.XXXXXX")
  trap 'rm -rf "$work"; find "$own" -depth -type d -exec rmdir {} +' EXIT
  strip -o "$work/skep" "${1:-$(ls "$top"/target/*/debug/skep | head -n 1)}"
  mkdir -p "$own" "$work/mnt"
  export SKEP_TESTED=$work/skep SKEP_SAID=$work/said
  : >"$SKEP_SAID"
  (
    echo "$BASHPID" >"$own/cgroup.procs"
    exec timeout --kill-after=5 300 unshare --mount --pid --fork --net --uts --ipc --kill-child=KILL \
      bash "$0" boot "$work/mnt"
  ) || :
  cat "$SKEP_SAID"
  grep -qx 'systemd: passed' "$SKEP_SAID"
  ;;
esac
