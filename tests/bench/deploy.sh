#!/usr/bin/env bash
# Checks that the costs of `stack deploy` grow linearly. Deploys stacks of 30 and of 300 services in
# turn, and waits until their tasks run. A third of the services have one task, a secret, a network
# and a published port; the others have no replicas. Fails if the large stack takes over 12 times the
# time, or 12 times the daemon's CPU time. Also measures an unchanged deploy and `stack rm`.
#   usage: sudo tests/bench/deploy.sh [ROUNDS]   (default 5; SKEP=path skips the release build)
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
# shellcheck source=tests/lib/budgets.sh
. "$top/tests/lib/budgets.sh"
rounds=${1:-5}
small=30
large=300
need_packages python3:python3
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}

start_single_node "$skep"
"$skep" init --advertise-addr 127.0.0.1 >/dev/null
busybox_archive "$node_dir/busybox.tar" busybox:bench
"$skep" image load -q -i "$node_dir/busybox.tar" >/dev/null
echo password >"$node_dir/secret"

# Writes the Compose file of a stack with $1 services.
write_stack() {
  jq -n --argjson services "$1" '
    def objects(prefix; count; value): [range(count) | {key: "\(prefix)\(.)", value: value}] | from_entries;
    {image: "busybox:bench", command: ["sleep", "100000"], stop_signal: "KILL"} as $base | ($services / 3) as $tasks | {
      services: (
        objects("active"; $tasks; $base + {secrets: ["secret\(.)"], networks: ["net\(.)"], ports: ["\(20000 + .):80"]})
        + objects("idle"; 2 * $tasks; $base + {networks: ["net\(. % $tasks)"], deploy: {replicas: 0}})),
      secrets: objects("secret"; $tasks; {file: "secret"}),
      networks: objects("net"; $tasks; {})
    }' >"$node_dir/stack-$1.yml"
}

# Prints the CPU milliseconds of the daemon, and of its children: the programs that it ran, and the
# running shims and proxy with the programs that they ran.
# The daemon's time comes from its CPU clock, because clock ticks are too coarse for the small stack.
cpu_ms() {
  # shellcheck disable=SC2046
  python3 - "$node_pid" $(pgrep -f " (shim|proxy) .*$node_dir/") <<'PYTHON'
import os, sys, time


def ticks(pid: int) -> list:
    """The user and system time of the process, and those of its reaped children."""
    with open(f"/proc/{pid}/stat") as file:
        return [int(it) for it in file.read().rsplit(")", 1)[1].split()[11:15]]


CPUCLOCK_SCHED = 2
daemon, *detached = map(int, sys.argv[1:])
own = time.clock_gettime_ns(~daemon << 3 | CPUCLOCK_SCHED) // 1000000
children = sum(ticks(daemon)[2:]) + sum(sum(ticks(pid)) for pid in detached)
print(own, children * 1000 // os.sysconf("SC_CLK_TCK"))
PYTHON
}

export WAIT_SECONDS=300 POLL_SECONDS=0.02

has_running_tasks() { [ "$(api_of 1 /tasks | jq 'map(select(.Status.State == "running")) | length')" = "$1" ]; }
has_no_tasks() { [ "$(api_of 1 /tasks)" = '[]' ]; }
has_started_containers() { [ "$(wc -l <"$node_dir/starts")" -ge "$1" ]; }
has_no_task_directories() { ! compgen -G "$node_dir/exec/tasks/*" >/dev/null; }

deploy() { "$skep" stack deploy --detach=true --resolve-image never -c "$node_dir/stack-$1.yml" bench >/dev/null; }

# Polling the task list would itself cost the daemon quadratic time, so the operations first wait for
# a sign that is free.
create() {
  deploy "$1"
  wait_for "containers" has_started_containers $(($1 / 3))
  wait_for "tasks" has_running_tasks $(($1 / 3))
}

remove() {
  "$skep" stack rm bench >/dev/null
  wait_for "the removal" has_no_task_directories
  wait_for "the removal" has_no_tasks
}

# Runs an operation on the stack with $2 services. Appends the milliseconds of wall time, of the
# daemon's CPU time and of its children's CPU time to the file OPERATION-SERVICES.
measure() {
  local start wall daemon_before children_before daemon children
  read -r daemon_before children_before < <(cpu_ms)
  start=${EPOCHREALTIME/./}
  "$1" "$2"
  wall=$(((${EPOCHREALTIME/./} - start) / 1000))
  # The CPU time includes the work that the daemon defers.
  sleep 1
  read -r daemon children < <(cpu_ms)
  echo "$wall $((daemon - daemon_before)) $((children - children_before))" >>"$node_dir/$1-$2"
}

# usage: column_median FILE COLUMN
column_median() {
  local samples
  mapfile -t samples < <(cut -d' ' -f"$2" "$node_dir/$1")
  median "${samples[@]}"
}

# Prints the ratio of the large stack to the small one in each round, for an operation and a column.
ratios() {
  paste -d' ' "$node_dir/$1-$small" "$node_dir/$1-$large" | awk -v column="$2" '{ print $(column + 3) / $column }'
}

"$skep" events --filter type=container --filter event=start >>"$node_dir/starts" &
events_pid=$!
trap 'kill "$events_pid" || :; stop_nodes' EXIT
write_stack $small
write_stack $large
# The first task also unpacks the image and starts the proxy.
create $small
remove
for round in $(seq "$rounds"); do
  for services in $small $large; do
    : >"$node_dir/starts"
    for operation in create deploy remove; do measure $operation "$services"; done
  done
  say "round $round of $rounds done"
done

row() { printf '%-18s %8s %10s %12s\n' "$@"; }
row "median, ms" services time "daemon CPU"
for entry in "create:first deploy" "deploy:unchanged deploy" "remove:stack rm"; do
  for services in $small $large; do
    file=${entry%:*}-$services
    row "${entry#*:}" "$services" "$(column_median "$file" 1)" "$(column_median "$file" 2)"
  done
done
echo "children's CPU time of a first deploy: $(column_median create-$small 3) and $(column_median create-$large 3) ms"
mapfile -t time_ratios < <(ratios create 1)
mapfile -t cpu_ratios < <(ratios create 2)
at_most "time of a first deploy, $large services / $small" 12 "${time_ratios[@]}"
at_most "daemon CPU time of a first deploy, $large services / $small" 12 "${cpu_ratios[@]}"
enforce_budgets
