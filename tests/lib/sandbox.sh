#!/usr/bin/env bash
# Runs a script under a real systemd, in a disposable copy of this machine.
#   usage: sudo tests/lib/sandbox.sh FOLDER SCRIPT [WORD…]
#
# systemd is PID 1 of new namespaces that have only a loopback interface. The root file system is an overlay
# whose writes go to memory; only /var/tmp is on a disk. SCRIPT runs in a copy of FOLDER, with SKEP_SANDBOX=1,
# for at most SANDBOX_SECONDS (default 600).
# The sandbox sees only its own subtree of each cgroup hierarchy, on cgroup v1, hybrid and v2.
set -euo pipefail
# shellcheck source=/dev/null
. "$(dirname "$0")/tools.sh"
# shellcheck source=tests/lib/cgroups.sh
. "$(dirname "$0")/cgroups.sh"

# Removes skep's package from a root file system, without running the package's scripts.
remove_package() {
  rm -f "$1"/var/lib/dpkg/info/skep.p*
  chroot "$1" dpkg --no-triggers --purge skep >/dev/null
}

# boot WORK FOLDER SCRIPT [WORD…]: builds the root file system and executes systemd.
boot() {
  local work=$1 mnt=$1/mnt root=$1/mnt/root folder device
  mount --make-rprivate /
  mount -t tmpfs -o size=2G tmpfs "$mnt"
  mkdir "$mnt"/{upper,layer,root,proc}
  mount -t overlay -o "lowerdir=/,upperdir=$mnt/upper,workdir=$mnt/layer" overlay "$root"
  # This hides the host's skep, with its settings and units. Only the overlay changes.
  ! chroot "$root" dpkg --status skep >/dev/null 2>&1 || remove_package "$root"
  rm -rf "${root:?}"/etc/{docker,skep,systemd/system} "$root"/usr/{,local/}bin/skep*
  mkdir "$root/etc/systemd/system"
  # Only the sysctls of the network namespace are writable.
  mount -t proc proc "$root/proc"
  mount -t proc proc "$mnt/proc"
  mount --bind "$root/proc/sys" "$root/proc/sys"
  mount -o remount,bind,ro "$root/proc/sys"
  mount --bind "$mnt/proc/sys/net" "$root/proc/sys/net"
  # Not recursive: with securityfs, skep would replace and unload the host's AppArmor profile.
  mount --bind /sys "$root/sys"
  enter_cgroups "$work/cgroups" "$root"
  mount -t tmpfs -o mode=755 tmpfs "$root/dev"
  mkdir "$root/dev/net"
  for device in /dev/{null,zero,full,random,urandom,tty,fuse,net/tun,loop*}; do
    [ ! -e "$device" ] || cp -a "$device" "$root$device"
  done
  mkdir "$root/dev/pts"
  mount -t devpts -o newinstance devpts "$root/dev/pts"
  ln -s pts/ptmx "$root/dev/ptmx"
  # The upper layer of a container cannot be on an overlay.
  mkdir -p "$root/var/lib/skep"
  for folder in "$root"/{run,var/lib/skep}; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done
  mount -t tmpfs tmpfs "$root/tmp"
  mount --bind "$work/disk" "$root/var/tmp"
  # Hide the units that the host starts at boot.
  for folder in "$root"/lib/systemd/system/*.wants "$root/lib/systemd/system-generators"; do
    [ ! -d "$folder" ] || mount -t tmpfs tmpfs "$folder"
  done
  cp -r "$2" "$root/tmp/files"
  cat >"$root/etc/systemd/system/tested.service" <<EOF
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
IgnoreSIGPIPE=no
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
  exec unshare --cgroup env -i container=lxc PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    /lib/systemd/systemd --system --unit=tested.service --log-level=err
}

[ "$1" != --boot ] || boot "${@:2}"
need_packages /lib/systemd/systemd:systemd ip:iproute2
work=$(mktemp -d /var/tmp/skepsandbox.XXXXXX)
touch "$work/cgroups"
trap 'remove_cgroups "$work/cgroups"; rm -rf --one-file-system "$work"' EXIT
mkdir "$work"/{mnt,result}
mkdir -m 1777 "$work/disk"
create_cgroups "$work/cgroups"
status=0
touch "$work/result/output"
timeout --kill-after=5 "${SANDBOX_SECONDS:-600}" unshare --mount --pid --fork --net --uts --ipc --kill-child=KILL \
  bash "$0" --boot "$work" "$@" &
tail --pid=$! --sleep-interval=0.2 -n +1 -f "$work/result/output"
wait $! || status=$?
[ -e "$work/result/passed" ] || die "${*:2} failed in the sandbox (exit status $status)"
