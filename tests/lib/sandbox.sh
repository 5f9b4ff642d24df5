#!/usr/bin/env bash
# Runs a script under a real systemd, in a disposable copy of this machine.
#   usage: sudo tests/lib/sandbox.sh FOLDER SCRIPT [WORD…]
#
# systemd is PID 1 of new namespaces that have only a loopback interface. The root file system is an overlay
# whose writes go to memory. SCRIPT runs in a copy of FOLDER, with SKEP_SANDBOX=1. Needs cgroup v1 or hybrid.
set -euo pipefail
# shellcheck source=/dev/null
. "$(dirname "$0")/tools.sh"

# boot WORK FOLDER SCRIPT [WORD…]: builds the root file system and executes systemd.
boot() {
  local work=$1 mnt=$1/mnt root=$1/mnt/root folder device
  mount --make-rprivate /
  mount -t tmpfs -o size=2G tmpfs "$mnt"
  mkdir "$mnt"/{upper,layer,root,proc}
  mount -t overlay -o "lowerdir=/,upperdir=$mnt/upper,workdir=$mnt/layer" overlay "$root"
  # This hides the host's daemon settings. Only the overlay changes.
  rm -rf "${root:?}/etc/skep"
  # Only the sysctls of the network namespace are writable.
  mount -t proc proc "$root/proc"
  mount -t proc proc "$mnt/proc"
  mount --bind "$root/proc/sys" "$root/proc/sys"
  mount -o remount,bind,ro "$root/proc/sys"
  mount --bind "$mnt/proc/sys/net" "$root/proc/sys/net"
  mount --rbind /sys "$root/sys"
  mount -t tmpfs tmpfs "$root/dev"
  for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
  done
  mkdir "$root/dev/pts"
  mount -t devpts -o newinstance devpts "$root/dev/pts"
  ln -s pts/ptmx "$root/dev/ptmx"
  # The upper layer of a container cannot be on an overlay.
  mkdir -p "$root/var/lib/skep"
  for folder in "$root"/{run,var/lib/skep}; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done
  mount -t tmpfs tmpfs "$root/tmp"
  # Hide the units that the host starts at boot.
  for folder in "$root"/{lib,etc}/systemd/system/*.wants "$root/lib/systemd/system-generators"; do
    [ ! -d "$folder" ] || mount -t tmpfs tmpfs "$folder"
  done
  cp -r "$2" "$root/tmp/files"
  cat >"$root/etc/systemd/system/tested.service" <<EOF
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
Environment=SKEP_SANDBOX=1 HOME=/root
WorkingDirectory=/tmp/files
ExecStart=/bin/bash ${*:3}
ExecStart=/bin/touch /run/result/passed
StandardOutput=append:/run/result/output
StandardError=inherit
EOF
  mkdir "$root"/run/{old,result}
  mount --bind "$work/result" "$root/run/result"
  ip link set lo up
  cd "$root"
  pivot_root . run/old
  umount -l /run/old
  exec env -i container=lxc PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    /lib/systemd/systemd --system --unit=tested.service --log-level=err
}

[ "$1" != --boot ] || boot "${@:2}"
need_packages /lib/systemd/systemd:systemd ip:iproute2
cgroup=/sys/fs/cgroup/systemd/skep-sandbox-$$
[ -d "${cgroup%/*}" ] || not_run "the systemd sandbox needs cgroup v1 or hybrid"
work=$(mktemp -d "${TMPDIR:-/tmp}/skepsandbox.XXXXXX")
trap 'rm -rf "$work"; find "$cgroup" -depth -type d -exec rmdir {} +' EXIT
mkdir "$cgroup" "$work"/{mnt,result}
status=0
(
  echo "$BASHPID" >"$cgroup/cgroup.procs"
  exec timeout --kill-after=5 600 unshare --mount --pid --fork --net --uts --ipc --kill-child=KILL \
    bash "$0" --boot "$work" "$@"
) || status=$?
cat "$work/result/output"
[ -e "$work/result/passed" ] || die "${*:2} failed in the sandbox (exit status $status)"
