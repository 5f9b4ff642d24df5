#!/usr/bin/env bash
# Runs a script under a real systemd, in a disposable copy of this machine.
#   usage: sudo tests/lib/sandbox.sh FOLDER SCRIPT [WORD…]
#
# systemd is PID 1 of new namespaces that have only a loopback interface. The root file system is an overlay
# whose writes go to memory. SCRIPT runs in a copy of FOLDER, with SKEP_SANDBOX=1.
# The sandbox sees only its own subtree of each cgroup hierarchy, on cgroup v1, hybrid and v2.
set -euo pipefail
# shellcheck source=/dev/null
. "$(dirname "$0")/tools.sh"

# Prints this process's cgroup in the v1 hierarchy that has these mount options.
own_v1_cgroup() {
  awk -F: -v options=",$1," '$2 != "" && index(options, "," $2 ",") { print $3 }' /proc/self/cgroup
}

# Creates the sandbox's cgroup in each hierarchy, and appends "MOUNT_POINT CGROUP" to $work/cgroups.
create_cgroups() {
  local hierarchy type options parent cgroup file
  while read -r hierarchy type options; do
    # On v2 only the root may have both processes and children with controllers.
    parent=$hierarchy
    [ "$type" = cgroup2 ] || parent+=$(own_v1_cgroup "$options")
    cgroup=$parent/skep-sandbox-$$
    mkdir "$cgroup"
    echo "$hierarchy $cgroup" >>"$work/cgroups"
    # A v1 cpuset accepts no process until it has CPUs and memory nodes.
    if [ "$type" = cgroup ] && [ -e "$cgroup/cpuset.cpus" ]; then
      for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$cgroup/$file"; done
    fi
  done < <(awk '$2 ~ "^/sys/fs/cgroup" && $3 ~ /^cgroup2?$/ { print $2, $3, $4 }' /proc/mounts)
}

clean_up() {
  local cgroup
  while read -r _ cgroup; do find "$cgroup" -depth -type d -exec rmdir {} +; done <"$work/cgroups"
  rm -rf "$work"
}

# enter_cgroups WORK ROOT: moves this process into the sandbox's cgroups, and mounts each as its hierarchy.
enter_cgroups() {
  local hierarchy cgroup
  mount -t tmpfs -o mode=755 tmpfs "$2/sys/fs/cgroup"
  # Links such as cpu -> cpu,cpuacct.
  find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -P -t "$2/sys/fs/cgroup" {} +
  while read -r hierarchy cgroup; do
    echo 0 >"$cgroup/cgroup.procs"
    mkdir -p "$2$hierarchy"
    mount --bind "$cgroup" "$2$hierarchy"
  done <"$1/cgroups"
}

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
  # Not recursive: with securityfs, skep would replace and unload the host's AppArmor profile.
  mount --bind /sys "$root/sys"
  enter_cgroups "$work" "$root"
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
  exec unshare --cgroup env -i container=lxc PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    /lib/systemd/systemd --system --unit=tested.service --log-level=err
}

[ "$1" != --boot ] || boot "${@:2}"
need_packages /lib/systemd/systemd:systemd ip:iproute2
work=$(mktemp -d "${TMPDIR:-/tmp}/skepsandbox.XXXXXX")
touch "$work/cgroups"
trap clean_up EXIT
mkdir "$work"/{mnt,result}
create_cgroups
status=0
timeout --kill-after=5 600 unshare --mount --pid --fork --net --uts --ipc --kill-child=KILL \
  bash "$0" --boot "$work" "$@" || status=$?
cat "$work/result/output"
[ -e "$work/result/passed" ] || die "${*:2} failed in the sandbox (exit status $status)"
