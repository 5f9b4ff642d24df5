#!/usr/bin/env bash
# Measures the CPU cost of `skep stats` with 50 containers, and how `skep ps` scales from 30 to 300 tasks.
# Fails if stats uses 2 % of a core or more, or if a task costs over 1.5 times as much in a list of 300 as in one of 100.
#   usage: sudo tests/bench/observe.sh [STATS_SECONDS]   (default 60; SKEP=path skips the release build)
#
# The cost of stats is the CPU time of the CLI plus the daemon. The time of `ps` is the median of 30
# runs; with quadratic growth the ratio would approach 3.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
seconds=${1:-60}
rounds=30
need_rust
skep=${SKEP:-$(release_binary)}

start_single_node "$skep"
"$skep" init --advertise-addr 127.0.0.1 >/dev/null
busybox_archive "$node_dir/busybox.tar" busybox:bench
"$skep" image load -q -i "$node_dir/busybox.tar" >/dev/null
"$skep" service create -q -d --no-resolve-image --name quiet --replicas 0 --stop-grace-period 0s \
  busybox:bench sleep 100000 >/dev/null

# Scales the service and waits until its tasks run and the daemon is idle again.
scale() {
  local deadline=$((SECONDS + 600))
  "$skep" service scale -d "quiet=$1" >/dev/null
  until [ "$("$skep" service ls --format '{{.Replicas}}')" = "$1/$1" ]; do
    [ $SECONDS -lt $deadline ] || die "$1 replicas did not start: $("$skep" service ls)"
    sleep 1
  done
  sleep 5
}

# User and system time of these processes in clock ticks, including threads that have exited.
ticks() {
  local pid
  for pid; do cat "/proc/$pid/stat"; done | awk '{ sum += $14 + $15 } END { print sum }'
}

# Sets ps_ms[TASKS] to the median wall time of `skep ps`.
declare -A ps_ms
measure_ps() {
  local round start p99
  [ "$("$skep" ps -q | wc -l)" = "$1" ] || die "skep ps does not list $1 containers"
  for ((round = 0; round < rounds; round++)); do
    start=${EPOCHREALTIME/./}
    "$skep" ps >/dev/null
    echo "$((${EPOCHREALTIME/./} - start))e-3"
  done | awk '{ print $1 + 0 }' | percentiles >"$node_dir/times"
  read -r "ps_ms[$1]" p99 <"$node_dir/times"
  echo "skep ps with $1 tasks: median ${ps_ms[$1]} ms, p99 $p99 ms"
}

# Sets stats_percent to the CPU use of the CLI and the daemon together.
measure_stats() {
  local client before used tables
  "$skep" stats >"$node_dir/stats" &
  client=$!
  before=$(ticks "$client" "$node_pid")
  sleep "$seconds"
  used=$(($(ticks "$client" "$node_pid") - before))
  kill "$client"
  wait "$client" || :
  tables=$(grep -c '^CONTAINER ID' "$node_dir/stats" || :)
  [ $((3 * tables)) -ge "$seconds" ] || die "skep stats printed only $tables tables"
  [ "$(grep -c ' quiet\.' "$node_dir/stats")" -ge $((50 * (tables - 1))) ] || die "skep stats omitted containers"
  stats_percent=$(awk "BEGIN { printf \"%.2f\", 100 * $used / $(getconf CLK_TCK) / $seconds }")
  echo "skep stats with 50 containers: $stats_percent % of a core over $seconds s and $tables tables (budget 2)"
}

scale 30
measure_ps 30
scale 50
measure_stats
scale 100
measure_ps 100
scale 300
measure_ps 300

# Fixed costs only lower this ratio. Quadratic growth would raise it towards 3.
growth=$(awk "BEGIN { printf \"%.2f\", (${ps_ms[300]} / 300) / (${ps_ms[100]} / 100) }")
echo "skep ps, time per task with 300 tasks relative to 100: $growth (budget 1.5)"
awk "BEGIN { exit !($stats_percent < 2) }" || die "skep stats is over budget"
awk "BEGIN { exit !($growth <= 1.5) }" || die "skep ps grows faster than the number of tasks"
