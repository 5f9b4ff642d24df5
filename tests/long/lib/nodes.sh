# shellcheck shell=bash
# The node library of the long stages: nodes named pi1, pi2, … that can lose power. It extends
# tests/lib/swarm.sh, and changes to the clone's root. A stage has this form:
#
#   . "$(dirname "$0")/../lib/nodes.sh"
#   need_packages …; need_skep debug    installs and builds, with the machine's network
#   isolate "$@"                        restarts the script in tests/lib/isolate.sh
#   start_nodes 3                       the nodes and all background jobs stop when the script ends
#
# A stage may redefine print_diagnostics, stop_services and run_daemon.

script=$(realpath "$0")
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
[ -z "${SKEP:-}" ] || SKEP=$(realpath -e "$SKEP")
cd "$top" || exit
. tests/lib/tools.sh
. tests/lib/swarm.sh
. tests/long/lib/images.sh
. tests/long/lib/install.sh
need_root "$script"
need_packages ip:iproute2 nft:nftables runc:runc curl:curl jq:jq busybox:busybox-static pgrep:procps
swarm_options=()

# Builds this tree and exports SKEP, unless that names a binary.   usage: need_skep debug|release
need_skep() {
  if [ -z "${SKEP:-}" ]; then
    need_rust
    cargo build --quiet --locked --bin skep --profile "${1/debug/dev}"
    SKEP=$(built_skep "$1")
  fi
  export SKEP
}

# usage: isolate SCRIPT_ARGUMENT…
isolate() {
  [ ! -e /run/skep-isolated ] || return 0
  give_back
  exec tests/lib/isolate.sh "$BASH" "$script" "$@"
}

# usage: start_nodes COUNT [BINARY]
start_nodes() {
  # shellcheck disable=SC2034 # The stages read it.
  mapfile -t nodes < <(seq "$1")
  swarm_start "${2:-$SKEP}" "$1"
  trap finish_stage EXIT
}

# Prints what explains a failure, apart from the daemons' logs.
print_diagnostics() { :; }

# Stops what the stage has started, apart from nodes and background jobs.
stop_services() { :; }

# After a failure the nodes may be in any state, so tests/lib/isolate.sh removes them.
finish_stage() {
  local code=$?
  set +e
  if [ $code = 0 ] || [ $code = "$NOT_RUN" ]; then
    stop_nodes
    jobs -pr | xargs -r kill
  else
    tail -v -n 25 "$swarm_dir"/*/log
    print_diagnostics
  fi >&2
  exit $code
}

# A subshell or `skep upgrade` may have restarted the daemon, so swarm_pids can be stale.
daemon_pid() { pgrep -of "daemon --data-root $swarm_dir/$1/"; }

stop_nodes() {
  local n
  stop_services
  # Only a running daemon can remove its tasks.
  for n in $(seq "$swarm_size"); do
    [ -e "/run/netns/$swarm_ns$n" ] || machine_network "$n"
    daemon_pid "$n" >/dev/null || (machine_start "$n")
    swarm_pids[n]=$(daemon_pid "$n")
  done
  swarm_stop || :
}

# Replaces this shell with a command that has a node's network and host name.   usage: exec_on NODE COMMAND…
exec_on() {
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  exec nsenter "--net=/run/netns/$swarm_ns$1" unshare --uts sh -c 'hostname "$0" && exec "$@"' "pi$1" "${@:2}"
}

# usage: run_daemon NODE ARGUMENT…
run_daemon() { exec_on "$1" "$swarm_binary" "${@:2}"; }

machine_start() {
  run_daemon "$1" daemon --data-root "$swarm_dir/$1/data" --exec-root "$swarm_dir/$1/exec" \
    "${swarm_options[@]}" >>"$swarm_dir/$1/log" 2>&1 </dev/null &
  swarm_pids[$1]=$!
  wait_for "the daemon of pi$1" on "$1" version
}

on() { SKEP_HOST=unix://$swarm_dir/$1/exec/skep.sock timeout 120 "$swarm_binary" "${@:2}"; }

# Runs a command in the network of the switch, which reaches all nodes and nothing else.
on_switch() { nsenter "--net=/run/netns/${swarm_ns}b" "$@"; }

# usage: assert_refused TEXT COMMAND…
assert_refused() {
  local output
  ! output=$("${@:2}" 2>&1 </dev/null) || die "'${*:2}' should have failed: $output"
  [[ $output == *"$1"* ]] || die "'${*:2}' should have reported '$1': $output"
}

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
