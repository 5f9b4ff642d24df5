#!/usr/bin/env bash
# Measures the CPU time of one health probe of `true` against `runc exec` of `true` in the same
# container, counted over the whole machine. Each round has three phases: idle, probes by the daemon,
# and a loop of `runc exec`. The idle rate is subtracted from the other two. Needs a quiet machine.
#   usage: sudo tests/bench/probe.sh [ROUNDS [SECONDS]]     (default 5 rounds and 4 s for each phase;
#                                                           SKEP=path skips the release build)
#
# A probe's figure includes the daemon, the request to the shim and the probe's cgroup. It excludes
# the `runc create` and `runc delete` of the first probe for each seccomp profile.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
rounds=${1:-5} seconds=${2:-4}
need_rust
skep=${SKEP:-$(release_binary)}

# The daemon's runc records its calls, because probes that fall back to it would be miscounted.
wrapper=$(mktemp -d "${TMPDIR:-/tmp}/skepprobe.XXXXXX")
printf '#!/bin/sh\necho "$*" >>"%s/calls"\nexec "%s" "$@"\n' "$wrapper" "$(command -v runc)" >"$wrapper/runc"
chmod +x "$wrapper/runc"
PATH=$wrapper:$PATH start_single_node "$skep"
trap 'kill -CONT "$node_pid"; stop_nodes; rm -r "$wrapper"' EXIT
"$skep" init --advertise-addr 127.0.0.1 >/dev/null
busybox_archive "$node_dir/busybox.tar" busybox:bench
"$skep" image load -q -i "$node_dir/busybox.tar" >/dev/null

# The CLI's --health-cmd would add a shell, so the service is created through the API.
curl -sSf -o /dev/null --unix-socket "$node_dir/exec/skep.sock" http://localhost/services/create \
  -H 'Content-Type: application/json' -d '{"Name": "probed", "TaskTemplate": {"ContainerSpec": {
    "Image": "busybox:bench", "Command": ["sleep", "100000"], "StopSignal": "SIGKILL",
    "Healthcheck": {"Test": ["CMD", "busybox", "true"], "Interval": 10000000, "Timeout": 600000000000}}}}'
deadline=$((SECONDS + 60)) task=
until [ -n "$task" ]; do
  [ $SECONDS -lt $deadline ] || die "the task did not become healthy: $(api_of 1 /tasks)"
  sleep 0.1
  task=$(api_of 1 /tasks | jq -r '.[] | select(.Status.State == "running") | .ID')
done
runc_exec() { runc --root "$node_dir/exec/runc" exec "$task" "$@" </dev/null; }

# The number of processes that were ever created in the container, including this one.
last_pid() { runc_exec sh -c 'echo $$'; }

# Prints the machine's busy time and the wall-clock time, in microseconds. Busy time is derived from
# idle time, which a tickless kernel measures exactly; it only samples the other states.
sample() {
  awk -v now="${EPOCHREALTIME/./}" -v hz="$(getconf CLK_TCK)" '
    $1 == "cpu" { idle = ($5 + $6 + $9) * 1e6 / hz } /^cpu[0-9]/ { cpus++ }
    END { printf "%.0f %.0f\n", (now % 1e12) * cpus - idle, now % 1e12 }' /proc/stat
}

# Runs a phase, and sets `busy` and `elapsed`.
measure() {
  local busy_before elapsed_before
  read -r busy_before elapsed_before < <(sample)
  "$@"
  read -r busy elapsed < <(sample)
  busy=$((busy - busy_before)) elapsed=$((elapsed - elapsed_before))
}

# Prints the milliseconds of the last phase above the idle rate, divided by $1.
per_run() { awk "BEGIN { print ($busy - $idle_busy * $elapsed / $idle_elapsed) / $1 / 1000 }"; }

# The daemon is stopped outside its own phase.
run_probes() {
  kill -CONT "$node_pid"
  sleep "$seconds"
  kill -STOP "$node_pid"
}

run_runc() {
  local until=$((SECONDS + seconds))
  for ((count = 0; SECONDS < until; count++)); do runc_exec busybox true; done
}

kill -STOP "$node_pid"
for round in $(seq "$rounds"); do
  measure sleep "$seconds"
  idle_busy=$busy idle_elapsed=$elapsed
  [ $((busy * 2)) -lt "$elapsed" ] || die "other processes use more than half a core: run this on a quiet machine"
  # A probe uses one pid of the container. runc's threads use a few more for each call of last_pid.
  first=$(last_pid) second=$(last_pid)
  measure run_probes
  ! grep -q ' exec ' "$wrapper/calls" || die "the probes use runc exec: $(tail -n 3 "$node_dir/log")"
  probes=$(($(last_pid) - second - (second - first)))
  [ "$probes" -gt 20 ] || die "only $probes probes ran in round $round"
  per_run "$probes" >>"$node_dir/skep.ms"
  measure run_runc
  per_run "$count" >>"$node_dir/runc.ms"
  echo "round $round: $probes probes at $(tail -n 1 "$node_dir/skep.ms") ms," \
    "$count runc exec at $(tail -n 1 "$node_dir/runc.ms") ms"
done

read -r skep_ms _ < <(percentiles <"$node_dir/skep.ms")
read -r runc_ms _ < <(percentiles <"$node_dir/runc.ms")
echo "CPU time of the whole machine, median of $rounds rounds (milliseconds)"
echo "  health probe  $skep_ms"
echo "  runc exec     $runc_ms"
awk -v a="$skep_ms" -v b="$runc_ms" 'BEGIN { printf "  ratio         %.2f (budget 0.20)\n", a / b; exit a > b / 5 }' ||
  die "a probe takes more than a fifth of the CPU time of runc exec"
