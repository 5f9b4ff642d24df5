# shellcheck shell=bash
# Runs skep nodes for scripts. Each node is a network namespace with a daemon that has its own data
# root and exec root. Sourcing this file requires root, changes to the clone's root, and loads
# tools.sh, images.sh, install.sh and measure.sh. A script has this form:
#
#   . "$(dirname "$0")/../../lib/nodes.sh"
#   need_packages …; need_skep debug    installs and builds, with the machine's network
#   isolate "$@"                        restarts the script in tests/lib/isolate.sh
#   start_nodes 3                       pi1, pi2 and pi3 at 10.9.1.1 to 10.9.1.3, on one switch
#   swarm_init manager worker           pi1 creates a swarm, and the others join it
#   on 1 node ls                        runs the CLI on a node
#
# The nodes and all background jobs stop when the script ends. Node N keeps its files and its log in
# $swarm_dir/N, its network namespace is $swarm_ns$N, and its daemon is ${swarm_pids[N]}.

script=$(realpath "$0")
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
[ -z "${SKEP:-}" ] || SKEP=$(realpath -e "$SKEP")
cd "$top" || exit
. tests/lib/tools.sh
. tests/lib/images.sh
. tests/lib/install.sh
. tests/lib/measure.sh
need_root "$script"
need_packages ip:iproute2 nft:nftables runc:runc curl:curl jq:jq busybox:busybox-static pgrep:procps

# --- Settings and hooks, which a script may redefine ---

# Further arguments for each daemon.
swarm_options=()
# The seconds after which `on` ends a command. If this is empty, `on` runs the CLI directly.
cli_timeout=120
# Node N has the host name ${hostname_prefix}N. If this is empty, the nodes keep the machine's.
hostname_prefix=pi

# Replaces this shell with a node's daemon.   usage: run_daemon NODE ARGUMENT…
run_daemon() { exec_on "$1" "$swarm_binary" "${@:2}"; }

# Prints what explains a failure, apart from the daemons' logs.
print_diagnostics() { :; }

# Stops what the script has started, apart from nodes and background jobs.
stop_services() { :; }

# --- Preparation ---

# Builds this tree and exports SKEP, unless that names a binary.   usage: need_skep debug|release
need_skep() {
  if [ -z "${SKEP:-}" ]; then
    need_rust
    cargo build --quiet --locked --bin skep --profile "${1/debug/dev}"
    SKEP=$(built_skep "$1")
  fi
  export SKEP
}

is_isolated() { [ -e /run/skep-isolated ]; }

# usage: isolate SCRIPT_ARGUMENT…
isolate() {
  ! is_isolated || return 0
  give_back
  exec tests/lib/isolate.sh "$BASH" "$script" "$@"
}

# --- Starting and stopping ---

# Starts nodes that are in no swarm, and sets `nodes` to their numbers.   usage: start_nodes COUNT [BINARY]
start_nodes() {
  local n
  prepare_nodes "$1" "${2:-$SKEP}"
  for n in "${nodes[@]}"; do power_on "$n"; done
}

# Starts only node 1, with no interface but loopback, and points SKEP_HOST at it. Nothing wraps its
# daemon or its CLI, so that benchmarks can time them. Sets node_dir, node_ns and node_pid.
#   usage: start_single_node BINARY
# shellcheck disable=SC2034 # The scripts read the variables.
start_single_node() {
  cli_timeout='' hostname_prefix=''
  prepare_nodes 1 "$1"
  node_dir=$swarm_dir/1 node_ns=${swarm_ns}1
  # This reference follows restarts of the daemon.
  declare -gn node_pid='swarm_pids[1]'
  export SKEP_HOST=unix://$node_dir/exec/skep.sock
  create_netns "$node_ns"
  machine_start 1
}

# Creates the nodes' directories and the switch.   usage: prepare_nodes COUNT BINARY
prepare_nodes() {
  local n
  swarm_size=$1 swarm_binary=$2 swarm_ns=sks$$ swarm_pids=()
  mapfile -t nodes < <(seq "$swarm_size")
  swarm_dir=$(mktemp -d "${TMPDIR:-/tmp}/skepswarm.XXXXXX")
  export SKEP_CONFIG_FILE=/dev/null
  trap finish_script EXIT
  for n in "${nodes[@]}"; do mkdir "$swarm_dir/$n"; done
  ip netns add "${swarm_ns}b"
  ip -n "${swarm_ns}b" link add br0 type bridge
  ip -n "${swarm_ns}b" link set br0 up
}

create_netns() {
  ip netns add "$1"
  ip -n "$1" link set lo up
}

# Creates a node's network namespace. The MAC address is the same each time, as after a reboot.
machine_network() {
  local n=$1 ns=$swarm_ns$1
  create_netns "$ns"
  ip -n "$ns" link add eth0 address "$(printf '02:00:0a:09:01:%02x' "$n")" type veth peer name "p$n" netns "${swarm_ns}b"
  ip -n "$ns" addr add "10.9.1.$n/24" dev eth0
  ip -n "$ns" link set eth0 up
  ip -n "$ns" route add default via 10.9.1.254
  ip -n "${swarm_ns}b" link set "p$n" master br0
  ip -n "${swarm_ns}b" link set "p$n" up
}

# Starts a node's daemon, and waits until its API responds.
machine_start() {
  local n=$1 dir=$swarm_dir/$1 deadline=$((SECONDS + ${WAIT_SECONDS:-60}))
  run_daemon "$n" daemon --data-root "$dir/data" --exec-root "$dir/exec" "${swarm_options[@]}" \
    >>"$dir/log" 2>&1 </dev/null &
  swarm_pids[n]=$!
  until curl -sf --max-time 120 --unix-socket "$dir/exec/skep.sock" http://localhost/_ping >/dev/null; do
    kill -0 "${swarm_pids[n]}" 2>/dev/null || die "the daemon of node $n exited: $(tail -n 20 "$dir/log")"
    [ $SECONDS -lt $deadline ] || die "timed out waiting for the daemon of node $n"
    sleep 0.05
  done
}

# Stops and removes all nodes. A script may then start new ones.
stop_nodes() {
  local n
  stop_services
  # Only a running daemon can remove its tasks.
  for n in $(seq "$swarm_size"); do
    [ -e "/run/netns/$swarm_ns$n" ] || machine_network "$n"
    daemon_pid "$n" >/dev/null || (machine_start "$n")
    swarm_pids[n]=$(daemon_pid "$n")
  done
  trap - EXIT
  for n in $(seq "$swarm_size"); do
    on "$n" leave --force >/dev/null 2>&1 || :
    { kill "${swarm_pids[n]}" && wait "${swarm_pids[n]}"; } 2>/dev/null || :
    ip netns del "$swarm_ns$n" || :
  done
  ip netns del "${swarm_ns}b" || :
  rm -rf "$swarm_dir" || :
  # Later daemons would listen on the socket of start_single_node.
  [[ ${SKEP_HOST:-} != "unix://$swarm_dir/"* ]] || unset SKEP_HOST
}

# The EXIT trap while nodes exist.
finish_script() {
  local code=$?
  set +e
  if [ $code != 0 ] && [ $code != "$NOT_RUN" ]; then
    tail -v -n 25 "$swarm_dir"/*/log
    print_diagnostics
    # After a failure the nodes may be in any state, so tests/lib/isolate.sh removes them if it can.
    ! is_isolated || exit $code
  fi >&2
  stop_nodes >&2
  jobs -pr | xargs -r kill
  exit $code
}

# --- Commands on a node ---

# Runs the CLI against a node's daemon.   usage: on NODE ARGUMENT…
on() { SKEP_HOST=unix://$swarm_dir/$1/exec/skep.sock ${cli_timeout:+timeout "$cli_timeout"} "$swarm_binary" "${@:2}"; }

# Prints the response of a node's API, or nothing if the daemon is down.   usage: api_of NODE PATH
api_of() { curl -s --unix-socket "$swarm_dir/$1/exec/skep.sock" "http://localhost$2" || :; }

# Runs a command in a node's network namespace.   usage: in_netns NODE COMMAND…
in_netns() { nsenter "--net=/run/netns/$swarm_ns$1" "${@:2}"; }

# Runs a command in the network of the switch, which reaches all nodes and nothing else.
on_switch() { in_netns b "$@"; }

# Replaces this shell with a command that has a node's network and host name.   usage: exec_on NODE COMMAND…
exec_on() {
  [ -n "$hostname_prefix" ] || exec nsenter "--net=/run/netns/$swarm_ns$1" "${@:2}"
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  exec nsenter "--net=/run/netns/$swarm_ns$1" unshare --uts sh -c 'hostname "$0" && exec "$@"' "$hostname_prefix$1" "${@:2}"
}

# Loads an image archive on the given nodes, or on all.   usage: load_image ARCHIVE [NODE…]
load_image() {
  local archive=$1 n
  shift
  [ $# != 0 ] || set -- "${nodes[@]}"
  for n; do on "$n" image load -i "$archive" >/dev/null; done
}

# usage: assert_refused TEXT COMMAND…
assert_refused() {
  local output
  ! output=$("${@:2}" 2>&1 </dev/null) || die "'${*:2}' should have failed: $output"
  [[ $output == *"$1"* ]] || die "'${*:2}' should have reported '$1': $output"
}

# --- The swarm ---

# Node 1 creates a swarm, and the next nodes join it with these roles.   usage: swarm_init ROLE…
swarm_init() {
  local n=1 role
  on 1 init --advertise-addr 10.9.1.1 >/dev/null
  for role; do
    n=$((n + 1))
    on "$n" join --token "$(on 1 join-token -q "$role")" 10.9.1.1 >/dev/null
  done
  swarm_ready "$n"
}

# Waits until a manager (default 1) lists COUNT nodes as ready, and the managers among them as reachable.
#   usage: swarm_ready COUNT [MANAGER]
swarm_ready() {
  local manager=${2:-1} deadline=$((SECONDS + 60))
  local count_ready='[.[] | objects | select(.Status.State == "ready")
    | select(.ManagerStatus == null or .ManagerStatus.Reachability == "reachable")] | length'
  until [ "$(api_of "$manager" /nodes | jq "$count_ready")" = "$1" ]; do
    [ $SECONDS -lt $deadline ] || { on "$manager" node ls >&2; die "timed out waiting for $1 ready nodes"; }
    sleep 0.05
  done
}

# Prints the number of the node that node 1 reports as the leader.
leader_machine() {
  api_of 1 /nodes | jq -er '.[] | select(.ManagerStatus.Leader) | .ManagerStatus.Addr | capture("(?<n>[0-9]+):").n'
}

# All nodes leave the swarm. Their daemons keep running.
swarm_reset() {
  local n
  for n in $(seq "$swarm_size" -1 1); do on "$n" leave --force >/dev/null; done
}

# --- Processes ---

# A subshell or `skep upgrade` may have restarted the daemon, so swarm_pids can be stale.
daemon_pid() { pgrep -of "daemon --data-root $swarm_dir/$1/"; }

# Prints a field of the status of a node's daemon.   usage: memory_kib NODE VmRSS|VmHWM
memory_kib() { awk -v key="$2:" '$1 == key { print $2 }' "/proc/${swarm_pids[$1]}/status"; }

# Prints the processes of skep and runc on a node, and the first process of each container.
node_processes() {
  pgrep -f "^[^ ]* (daemon|proxy|shim|--root) .*$swarm_dir/$1/" || :
  runc --root "$swarm_dir/$1/exec/runc" list --format json | jq '.[]?.pid | select(. > 0)'
}

# Prints a node's daemon, proxy and shims, and all their descendants.
machine_pids() {
  local pid
  for pid in $(pgrep -f "^[^ ]* (daemon|proxy|shim) .*$swarm_dir/$1/"); do
    echo "$pid"
    descendants "$pid"
  done | sort -un
}

descendants() {
  local children child
  children=$(cat /proc/"$1"/task/*/children 2>/dev/null) || :
  for child in $children; do
    echo "$child"
    descendants "$child"
  done
}

are_gone() { ! ps -o stat= -p "$*" | grep -qv Z; }

# --- Faults ---

# Takes a node's link down, and up again.
machine_cut() { ip -n "${swarm_ns}b" link set "p$1" down; }
machine_plug() { ip -n "${swarm_ns}b" link set "p$1" up; }

# Kills processes of a node. The caller lists them first, so that the kill itself takes no time.
#   usage: machine_kill NODE PID…
machine_kill() {
  [ $# -gt 1 ] || die "node $1 has no processes"
  kill -9 "${@:2}" 2>/dev/null || :
  wait "${swarm_pids[$1]}" 2>/dev/null || :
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
