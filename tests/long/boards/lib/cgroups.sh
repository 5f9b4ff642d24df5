# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# The memory and CPU of a board. skep creates its containers below the cgroup skep-TAG. The daemon
# starts in a child of that cgroup, so one limit covers the daemon, the proxy and all containers.

. tests/lib/cgroups.sh
board_memory_bytes=$((512 << 20))

# Prints skep-TAG. src/host/net/names.rs derives the tag from the data root in the same way.
cgroup_name() {
  python3 -S - "$swarm_dir/$1/data" <<'PYTHON'
import sys
value = 0xCBF29CE484222325
for byte in sys.argv[1].encode():
    value = (value ^ byte) * 0x100000001B3 % 2**64
print("skep-" + "".join("0123456789abcdefghijklmnopqrstuvwxyz"[value // 36**i % 36] for i in range(4)))
PYTHON
}

has_cgroup_v2() { [ -e /sys/fs/cgroup/cgroup.controllers ]; }

# usage: cgroup_of NODE memory|cpu
cgroup_of() {
  if has_cgroup_v2; then echo "/sys/fs/cgroup/$(cgroup_name "$1")"; else echo "/sys/fs/cgroup/$2/$(cgroup_name "$1")"; fi
}

# Limits a board to 512 MB without swap and to half a core, and moves this shell there.
cgroup_enter() {
  local memory cpu
  memory=$(cgroup_of "$1" memory) cpu=$(cgroup_of "$1" cpu)
  mkdir -p "$memory/daemon" "$cpu/daemon"
  if has_cgroup_v2; then
    echo $board_memory_bytes >"$memory/memory.max"
    [ ! -e "$memory/memory.swap.max" ] || echo 0 >"$memory/memory.swap.max"
    echo '50000 100000' >"$cpu/cpu.max"
  else
    echo $board_memory_bytes >"$memory/memory.limit_in_bytes"
    echo 0 >"$memory/memory.swappiness"
    echo 50000 >"$cpu/cpu.cfs_quota_us"
  fi
  echo 0 >"$memory/daemon/cgroup.procs"
  echo 0 >"$cpu/daemon/cgroup.procs"
}

# On v1, a container that a standby's round has paused cannot be killed until it is thawed.
cgroup_thaw() {
  local cgroup
  cgroup=/sys/fs/cgroup/freezer/$(cgroup_name "$1")
  [ -d "$cgroup" ] || return 0
  find "$cgroup" -ignore_readdir_race -name freezer.state -exec sh -c 'echo THAWED >"$1"' sh {} \;
}

cgroup_remove() {
  local cgroup
  for cgroup in $(find /sys/fs/cgroup -maxdepth 2 -name "$(cgroup_name "$1")" | sort); do
    wait_for "the removal of $cgroup" kill_cgroup "$cgroup"
  done
}

# Prints the MB of a board that the kernel cannot reclaim.
anonymous_megabytes() {
  awk '$1 == "total_rss" || $1 == "anon" { print int($2 / 1048576) }' "$(cgroup_of "$1" memory)/memory.stat"
}

# Fails unless the board's limits apply to all of its processes.
verify_cgroup() {
  local pid name
  name=$(cgroup_name "$1")
  for pid in $(node_processes "$1"); do
    [ ! -e "/proc/$pid" ] || grep -Eq "(memory|^0:):/$name/" "/proc/$pid/cgroup" || [ ! -e "/proc/$pid" ] ||
      die "process $pid of pi$1 is outside the cgroup $name"
  done
}
