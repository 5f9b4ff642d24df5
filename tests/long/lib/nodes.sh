# shellcheck shell=bash disable=SC2154,SC2034 # swarm.sh sets and reads the swarm_ variables.
# Machines named pi1, pi2, … that can lose power, and images of Debian's programs for them.
# Source this after tests/lib/swarm.sh. It needs tests/long/lib/images.sh.

# Each node has its own host name.
machine_start() {
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  nsenter "--net=/run/netns/$swarm_ns$1" unshare --uts sh -c 'hostname "$0" && exec "$@"' "pi$1" \
    "$swarm_binary" daemon --data-root "$swarm_dir/$1/data" --exec-root "$swarm_dir/$1/exec" \
    ${swarm_options[@]+"${swarm_options[@]}"} >>"$swarm_dir/$1/log" 2>&1 </dev/null &
  swarm_pids[$1]=$!
  wait_for "the daemon of pi$1" on "$1" version
}

on() { SKEP_HOST=unix://$swarm_dir/$1/exec/skep.sock timeout 120 "$swarm_binary" "${@:2}"; }

are_gone() { ! ps -o stat= -p "$*" | grep -qv Z; }

# Prints the processes of skep and runc on a node, and the first process of each container.
node_processes() {
  pgrep -f "^[^ ]* (daemon|proxy|shim|--root) .*$swarm_dir/$1/" || :
  runc --root "$swarm_dir/$1/exec/runc" list --format json | jq '.[]?.pid | select(. > 0)'
}

# Ends everything on a node and discards its volatile state. The page cache survives; tests/vm.sh
# covers the loss of unflushed writes.
power_off() {
  local dir=$swarm_dir/$1 pids
  ip -n "${swarm_ns}b" link del "p$1"
  # The node can start a shim or a container between the listing and the kill.
  while mapfile -t pids < <(node_processes "$1") && [ ${#pids[@]} != 0 ]; do
    machine_kill "$1" "${pids[@]}"
    wait_for "the processes of pi$1 to exit" are_gone "${pids[@]}"
  done
  awk -v dir="$dir/" 'index($2, dir) == 1 { print $2 }' /proc/mounts | tac | xargs -r umount --lazy
  rm -rf "$dir/exec"
  ip netns del "$swarm_ns$1"
}

power_on() {
  machine_network "$1"
  machine_start "$1"
}

# Like swarm_stop, but first starts the daemons that a fault has left stopped.
boards_stop() {
  local n
  for n in $(seq "$swarm_size"); do
    [ -e "/run/netns/$swarm_ns$n" ] || machine_network "$n"
    # A subshell may have restarted the daemon, so swarm_pids can be stale.
    pgrep -f "daemon --data-root $swarm_dir/$n/" >/dev/null || (machine_start "$n")
    swarm_pids[n]=$(pgrep -f "daemon --data-root $swarm_dir/$n/")
  done
  swarm_stop
}

# Copies busybox and programs with their libraries.   usage: install_programs ROOT PROGRAM…
install_programs() {
  local root=$1 file
  shift
  for file in /bin/busybox "$@" $(ldd "$@" | grep -o '[[:space:]]/[^ ]*' | sort -u); do
    install -D "$file" "$root$file"
  done
  for file in sh cat httpd sleep timeout wget; do ln -s busybox "$root/bin/$file"; done
}
