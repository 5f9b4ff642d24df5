#!/usr/bin/env bash
# Compares the disk writes of a service that exits with 0 at once with those of one that exits with 1,
# under `service create` and under `compose up` with `restart: always`. The four services run at the
# same time, each on its own node. Both kinds must back off alike. The budget for the ratio leaves 10 %
# for partly written pages, which is less than one more restart adds.
#   usage: sudo tests/bench/restart_loop.sh [SECONDS]   (default 120; SKEP=path skips the release build)
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
# shellcheck source=tests/lib/budgets.sh
. "$top/tests/lib/budgets.sh"
seconds=${1:-120}

# The daemon's writes to the Raft log, task records and task directories. The shims' are not included.
written_kib() { awk '$1 == "write_bytes:" { print int($2 / 1024) }' "/proc/$node_pid/io"; }

# Runs a service with the command $1 and the exit code $2. Prints the KiB written and the exits.
measure() {
  local before events_pid
  start_single_node "$SKEP"
  "$SKEP" init --advertise-addr 127.0.0.1 >/dev/null
  busybox_archive "$node_dir/busybox.tar" busybox:bench
  "$SKEP" image load -q -i "$node_dir/busybox.tar" >/dev/null
  timeout "$seconds" "$SKEP" events --filter type=container --filter event=die >"$node_dir/exits" &
  events_pid=$!
  before=$(written_kib)
  if [ "$1" = service ]; then
    "$SKEP" service create -q -d --no-resolve-image --name loop busybox:bench sh -c "exit $2" >/dev/null
  else
    echo "services: {loop: {image: 'busybox:bench', restart: always, command: [sh, -c, exit $2]}}" >"$node_dir/compose.yml"
    # `up` fails if it sees the restart loop. The service stays.
    timeout "$seconds" "$SKEP" compose -p bench -f "$node_dir/compose.yml" up -d >>"$node_dir/log" 2>&1 || :
  fi
  wait "$events_pid" || :
  [ "$(grep -c "exitCode=$2" "$node_dir/exits")" -ge 3 ] ||
    die "$1, exit $2: the task was not restarted: $(tail -n 5 "$node_dir/log")"
  echo "$(($(written_kib) - before)) $(wc -l <"$node_dir/exits")"
}

# A node's names derive from the process ID, so each node needs its own shell.
if [ $# = 3 ]; then
  measure "$2" "$3"
  exit
fi

[ -n "${SKEP:-}" ] || need_rust
SKEP=${SKEP:-$(release_binary)}
export SKEP
results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT
for command in service compose; do
  for code in 0 1; do "$script" "$seconds" $command $code >"$results/$command-$code" & done
done
wait

declare -A kib
for command in service compose; do
  for code in 0 1; do
    read -r "kib[$code]" exits <"$results/$command-$code" || die "$command, exit $code: no result"
    echo "$command, exit $code: ${kib[$code]} KiB written and $exits exits in $seconds s"
  done
  [ "${kib[1]}" -gt 0 ] || die "no writes were counted: set TMPDIR to a directory on a disk"
  at_most "$command, writes with exit 0 / exit 1" 1.1 "$(awk "BEGIN { print ${kib[0]} / ${kib[1]} }")"
done
enforce_budgets
