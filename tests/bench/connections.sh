#!/usr/bin/env bash
# Holds COUNT (default 20,000) idle connections from one client address, through node 1, to a task on node 2.
# Fails unless the task responds on each of them at the start and at the end, and the anonymous memory of
# both proxies together grows by at most 16 KB for each. Then opens more until one fails, and checks that
# `skep info` on node 1 warns of the connection limit.
#   usage: sudo tests/bench/connections.sh [CASE…]     (SKEP=path skips the release build)
# Each case has new nodes. The default is both:
#   default   a published port with default settings
#   gateway   a published port with source=gateway
# A proxy needs two descriptors for each connection. If `ulimit -Hn` is too low for that, lower COUNT, or
# run the benchmark in a VM with `tests/vm.sh --connections`.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/lib/budgets.sh

BUDGET_BYTES=16384
CLIENT_ADDRESS=10.9.1.100
PORT=8080
# A proxy reserves these descriptors for listeners, pipes and UDP sessions: see raise_limits in src/proxy/start.rs.
RESERVED_DESCRIPTORS=13440
# A node has 28,232 ephemeral ports by default, so it must reach a limit below this number of connections.
OVERLOAD_COUNT=30000
count=${COUNT:-20000}
descriptor_limit=$(ulimit -Hn)

descriptors_for() { echo $((2 * $1 + RESERVED_DESCRIPTORS)); }

# The image has only links into /usr, which the service mounts from this machine.
load_python_image() {
  local root=$swarm_dir/image name
  mkdir -p "$root/usr"
  for name in bin lib lib64; do ln -s "usr/$name" "$root/$name"; done
  cp tests/bench/connections/server.py "$root"
  pack_image "$root" server:local '{"Cmd": ["/usr/bin/python3", "/server.py", "80"]}' "$(dpkg --print-architecture)"
  load_image "$root.tar"
}

# usage: start_server PUBLISH_OPTION
start_server() {
  load_python_image
  on 1 service create --detach --name server --constraint node.hostname==pi2 --publish "$1" \
    --mount type=bind,src=/usr,dst=/usr,readonly --ulimit "nofile=$descriptor_limit" --stop-signal KILL \
    server:local >/dev/null
  WAIT_SECONDS=180 wait_for "the task to respond through node 1" task_responds
}

task_responds() {
  [ "$(on_switch /usr/bin/python3 tests/bench/connections/client.py 10.9.1.1 $PORT <<<'open 1')" = '1 ' ]
}

# Sends a command to client.py, and reads the fields of its response.   usage: ask_client COMMAND VARIABLE…
ask_client() {
  echo "$1" >&"${client[1]}"
  read -ru "${client[0]}" "${@:2}" || die "the client exited during '$1'"
}

proxy_anonymous_kib() {
  local pid
  pid=$(pgrep -f "^[^ ]* proxy .*$swarm_dir/$1/") || die "node $1 has no proxy"
  awk '$1 == "RssAnon:" { print $2 }' "/proc/$pid/status"
}

warns_of_limit() { [[ $(on 1 info 2>&1) == *"connection limit"* ]]; }

# Opens COUNT connections, and checks their number and their memory. Sets `held`.   usage: measure_connections CASE
measure_connections() {
  local n start error before=() after growth=()
  for n in 1 2; do before[n]=$(proxy_anonymous_kib "$n"); done
  start=$(now_ms)
  ask_client "open $count" held error
  echo "$1: opened $held connections in $(calculate "($(now_ms) - $start) / 1000") s${error:+, then: $error}"
  ((held > 0)) || die "no connection reached the task"
  at_least "$1, connections" "$count" "$held"
  # The connections stay idle for a moment before the measurement.
  sleep 2
  for n in 1 2; do
    after=$(proxy_anonymous_kib "$n")
    growth[n]=$(((after - before[n]) * 1024 / held))
  done
  at_most "$1, bytes for each connection (${growth[1]} on node 1, ${growth[2]} on node 2)" \
    $BUDGET_BYTES $((growth[1] + growth[2]))
}

# usage: check_source_address CASE
check_source_address() {
  local sources expected=$CLIENT_ADDRESS
  [ "$1" != gateway ] || expected='169.254.*'
  ask_client sources sources
  # shellcheck disable=SC2053 # The right side is a pattern.
  [[ $sources == $expected ]] || die "$1: the task saw the client as $sources, not as $expected"
}

# Opens connections until one fails, and checks the warning. Updates `held`.   usage: check_limit_warning CASE
check_limit_warning() {
  local error warnings=0
  if ((descriptor_limit < $(descriptors_for $OVERLOAD_COUNT))); then
    say "$1: the warning at the connection limit was NOT CHECKED: that needs" \
      "$(descriptors_for $OVERLOAD_COUNT) descriptors, and the hard limit is $descriptor_limit"
    return
  fi
  if ((held == count)) && warns_of_limit; then
    die "$1: 'skep info' warns of the connection limit although no connection has failed"
  fi
  ask_client "open $OVERLOAD_COUNT" held error
  [ -n "$error" ] || die "$1: $held connections reached no limit"
  echo "$1: reached a limit at $held connections: $error"
  if WAIT_SECONDS=30 POLL_SECONDS=1 poll warns_of_limit; then
    warnings=1
    on 1 info 2>&1 | grep "connection limit"
  fi
  at_least "$1, warnings of the connection limit in 'skep info'" 1 $warnings
}

# usage: run_case CASE
run_case() {
  local publish=published=$PORT,target=80 held working error client_pid input
  [ "$1" != gateway ] || publish+=,source=gateway
  start_nodes 2
  swarm_init worker
  on_switch ip address add $CLIENT_ADDRESS/24 dev br0
  # The client must not run out of ports before a node does.
  on_switch sysctl -qw net.ipv4.ip_local_port_range='1024 65535'
  start_server "$publish"

  coproc client { on_switch /usr/bin/python3 tests/bench/connections/client.py 10.9.1.1 $PORT; }
  client_pid=$! input=${client[1]}
  measure_connections "$1"
  check_source_address "$1"
  check_limit_warning "$1"
  ask_client check working error
  at_least "$1, connections that respond at the end${error:+ ($error)}" "$held" "$working"
  exec {input}>&-
  wait "$client_pid"
  stop_nodes
}

[ $# != 0 ] || set -- default gateway
for name; do [[ $name = @(default|gateway) ]] || die "unknown case '$name': use default or gateway"; done
[[ $count =~ ^[1-9][0-9]*$ ]] || die "COUNT must be a positive number, not '$count'"
((descriptor_limit >= $(descriptors_for "$count"))) ||
  not_run "$count connections need $(descriptors_for "$count") descriptors, and the hard limit is $descriptor_limit:" \
    "lower COUNT, or run tests/vm.sh --connections"
need_packages /usr/bin/python3:python3
need_skep release
isolate "$@"
for name; do run_case "$name"; done
enforce_budgets
