#!/usr/bin/env bash
# How much memory a manager keeps after a peak: its anonymous memory five minutes after 900 tasks were
# removed, above what it had before them. No node fits the tasks, so they start no container.
#   usage: sudo tests/bench/retention.sh [WAIT_SECONDS]   (default 300; SKEP=path skips the release build)
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
# shellcheck source=tests/lib/budgets.sh
. "$top/tests/lib/budgets.sh"
wait_seconds=${1:-300}
tasks=900
if [ -z "${SKEP:-}" ]; then
  target=$(uname -m | sed 's/^\(armv[67]\).*/\1/')
  "$top/cross/build.sh" "$target"
  SKEP=$(echo "$top"/dist/skep-*-"$target")
fi

anonymous_kib() { awk '/^Anonymous:/ { print $2 }' "/proc/${swarm_pids[1]}/smaps_rollup"; }

has_tasks() {
  [ "$(curl -sf --unix-socket "$node_dir/exec/skep.sock" http://skep/tasks | jq length)" = "$1" ]
}

start_single_node "$SKEP"
"$SKEP" init --advertise-addr 127.0.0.1 >/dev/null
wait_for "an empty cluster" has_tasks 0
sleep 5
before=$(anonymous_kib)
"$SKEP" service create -q -d --no-resolve-image --name many --replicas $tasks \
  --constraint node.labels.missing==true skep/hello >/dev/null
wait_for "$tasks tasks" has_tasks $tasks
peak=$(anonymous_kib)
"$SKEP" service rm many >/dev/null
wait_for "the removal of the tasks" has_tasks 0
sleep "$wait_seconds"
after=$(anonymous_kib)
stop_nodes

echo "anonymous memory of the daemon, KiB: $before at the start, $peak with $tasks tasks, $after after $wait_seconds s"
at_most "retained memory, MiB" 1.5 "$(awk "BEGIN { print ($after - $before) / 1024 }")"
enforce_budgets
