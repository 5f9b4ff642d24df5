#!/usr/bin/env bash
# Runs a command in isolation from this machine's systemd, Docker, skep and network.
#   usage: sudo tests/lib/isolate.sh COMMAND [ARGUMENT…]
#
# The command gets its own processes, cgroups, /run, /var/lib, HOME and TMPDIR, copies of /etc and
# /dev, a read-only /usr, and only a loopback interface. It can write to the clone. All the rest is
# removed when the command ends or is interrupted. The file /run/skep-isolated marks the inside.
#
# Fails if the command fails, or leaves a process, mount, network namespace, link, nftables table or
# cgroup behind. This prevents accidents; it is no protection from a hostile command.
set -euo pipefail
top=$(cd "$(dirname "$0")/../.." && pwd -P)
. "$top/tests/lib/tools.sh"
. "$top/tests/lib/cgroups.sh"
PATH=$PATH:/usr/sbin:/sbin

# usage: copy_devices DIRECTORY
copy_devices() {
  mount -t tmpfs -o mode=755 tmpfs "$1"
  cp -ax /dev/. "$1"
  mkdir -p "$1/shm"
  mount -t tmpfs tmpfs "$1/shm"
  mount --bind /dev/pts "$1/pts"
  # The kernel creates the node of a new loop device only in the machine's /dev.
  local n
  for n in {0..31}; do [ -e "$1/loop$n" ] || mknod -m 600 "$1/loop$n" b 7 "$n"; done
}

# Builds the replacements of the machine's directories below $1.
build_directories() {
  local new=$1
  mount -t tmpfs -o mode=755 tmpfs "$new"
  mkdir -p "$new"/{clone,dev,etc/systemd/system,run,sys,usr,var/lib}
  mount --rbind "$top" "$new/clone"
  copy_devices "$new/dev"
  # An overlay would be quicker, but tests add their own, and the kernel stacks only two.
  tar -C /etc --exclude=./{docker,resolv.conf,runlevels,skel,skep,systemd/system} -c . | tar -C "$new/etc" -x
  echo 'nameserver 198.51.100.53' >"$new/etc/resolv.conf"
  mount -t tmpfs -o mode=755 tmpfs "$new/run"
  mkdir "$new"/run/{lock,netns}
  touch "$new/run/skep-isolated"
  # Without securityfs, skep does not replace or unload the machine's AppArmor profile.
  mount -t sysfs sysfs "$new/sys"
  enter_cgroups "$work/cgroups" "$new"
  mount --rbind -o ro /usr "$new/usr"
  mount --bind "$work/lib" "$new/var/lib"
  mkdir "$new"/var/lib/{dpkg,nginx}
  [ ! -d /var/lib/dpkg ] || mount --bind -o ro /var/lib/dpkg "$new/var/lib/dpkg"
}

replace_directories() {
  local new=$work/mnt name
  build_directories "$new"
  # skep and runc would find covered hierarchies in the mount table.
  umount --no-mtab --lazy /sys
  for name in dev etc run sys usr var/lib; do mount --no-mtab --rbind "$new/$name" "/$name"; done
  # The clone may be below one of those.
  mkdir -p "$top"
  mount --rbind "$new/clone" "$top"
  umount --lazy "$new"
  # The first `ip netns add` would make this mount.
  mount --bind --make-shared /run/netns /run/netns
  cd "$PWD"
}

kernel_objects() {
  {
    awk '{ print "mount " $2 }' /proc/mounts
    find /run/netns -mindepth 1 -printf 'netns %f\n'
    ip -o link | sed 's/^[0-9]*: \([^:@]*\).*/link \1/'
    nft list tables | sed 's/^/nft /'
    # On v2, a daemon's own cgroups stay until `skep uninstall`.
    find /sys/fs/cgroup -ignore_readdir_race -regextype egrep -type d -path '*/skep-*' \
      ! -regex '/sys/fs/cgroup/skep-[0-9a-z]{4}(/daemon|/tasks)?' -prune -printf 'cgroup %p\n'
  } | sort
}

is_only_process() {
  local all=(/proc/[0-9]*)
  [ ${#all[@]} = 1 ]
}

# Runs as PID 1.
run_and_check() {
  local before leftovers
  # A v2 cgroup that has a process cannot give controllers to its children.
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir /sys/fs/cgroup/tests
    echo 0 >/sys/fs/cgroup/tests/cgroup.procs
    enable_controllers /sys/fs/cgroup
  fi
  ip link set lo up
  unset "${!SKEP_@}" "${!COMPOSE_@}" "${!XDG_@}" DOCKER_{API_VERSION,CERT_PATH,CONFIG,CONTEXT,HOST,TLS_VERIFY} \
    {http,https,all,no}_proxy {HTTP,HTTPS,ALL,NO}_PROXY INVOCATION_ID JOURNAL_STREAM NOTIFY_SOCKET
  before=$(kernel_objects)
  HOME=$work/home TMPDIR=$work/t "$@"
  # A process that was just signalled needs a moment to exit.
  { WAIT_SECONDS=${EXIT_SECONDS:-10} poll is_only_process || ps -N --pid 1 -C ps -o args=; } >"$work/processes"
  leftovers=$(sed 's/^/process /' "$work/processes" && kernel_objects | comm -13 <(echo "$before") -)
  [ -z "$leftovers" ] || die "the tests left these behind:"$'\n'"$leftovers"
}

case ${1:?usage: tests/lib/isolate.sh COMMAND [ARGUMENT…]} in
--mount)
  work=$2
  replace_directories
  exec unshare --cgroup "$BASH" "$top/tests/lib/isolate.sh" --run "${@:2}"
  ;;
--run)
  work=$2
  run_and_check "${@:3}"
  ;;
*)
  need_root "$1"
  need_isolation_tools
  # The path is short because sockets go there. /tmp may be a tmpfs, on which standbys behave differently.
  work=$(mktemp -d /var/tmp/skepXXXX)
  touch "$work/cgroups"
  trap 'remove_cgroups "$work/cgroups"; rm -rf --one-file-system "$work"' EXIT
  umask 022
  chmod 755 "$work"
  mkdir "$work"/{home,lib,mnt}
  mkdir -m 1777 "$work/t"
  create_cgroups "$work/cgroups"
  setpriv --pdeathsig KILL unshare --mount --net --uts --ipc --pid --fork --mount-proc --kill-child \
    "$BASH" "$0" --mount "$work" "$@"
  ;;
esac
