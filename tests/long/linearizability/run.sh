#!/usr/bin/env bash
# Checks with Porcupine that reads and version-checked writes on three managers are linearizable.
#   usage: sudo tests/long/linearizability/run.sh
#
# Nine clients inspect, list and update three configs through the managers' API sockets. Each of ROUNDS
# (default 2) rounds injects every fault in faults.sh, in random order, and checks its own history.
# Before that, a relay serves one stale read to an extra client, and the checker must reject that history.
#
# SEED repeats the order and the lengths of the faults. SKEP names a binary instead of a release build.
# The histories stay in target/linearizability/histories. To check one again:
#   tests/long/linearizability/cargo.sh run check "$PWD/target/linearizability/histories/round1.jsonl"
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/disks.sh
. tests/long/linearizability/faults.sh

rounds=${ROUNDS:-2}
seed=${SEED:-$RANDOM}
[[ $rounds =~ ^[1-9][0-9]*$ ]] || die "ROUNDS must be a positive number, not '$rounds'"
[[ $seed =~ ^[0-9]+$ ]] || die "SEED must be a number, not '$seed'"

if ! is_isolated; then
  need_packages prlimit:util-linux
  need_skep release
  need_rust
  tests/long/linearizability/cargo.sh test
  tests/long/linearizability/cargo.sh build
  CHECKER=$top/target/linearizability/$(rustc --print host-tuple)/debug/linearizability
  export CHECKER
fi
isolate "$@"

histories=$top/target/linearizability/histories
violation_status=3
# Each manager has a client with each of these timeouts. The impatient ones keep sending requests to a
# manager that is cut off or paused, and the last one waits for the manager's own response.
client_timeouts=(1 3 35)

# The run fails unless it reaches these counts, multiplied by the number of rounds.
declare -A minimum_per_round=([read]=2000 [written]=500 [refused]=200 [write_failed]=10 [unknown]=5
  [reads_on_pi1]=300 [reads_on_pi2]=300 [reads_on_pi3]=300 [leader_changes]=5 [cache_losses]=3)
for fault in "${faults[@]}"; do minimum_per_round[$fault]=1; done
declare -A counts=()

# usage: count NAME [AMOUNT]
count() { counts[$1]=$((${counts[$1]:-0} + ${2:-1})); }

socket_of() { echo "$swarm_dir/$1/exec/skep.sock"; }

# --- Clients ---

# Clients 0 to 2 use pi1, 3 to 5 use pi2, and 6 to 8 use pi3.   usage: start_clients NAME [EXTRA_CLIENT]
start_clients() {
  local n timeout clients=() client_seed=$RANDOM
  for n in "${nodes[@]}"; do
    for timeout in "${client_timeouts[@]}"; do clients+=("$timeout:$(socket_of "$n")"); done
  done
  history=$histories/$1.jsonl history_started=$SECONDS
  rm -f "$swarm_dir/stop"
  : >"$history"
  "$CHECKER" record "$history" "$swarm_dir/stop" "$client_seed" "${clients[@]}" "${@:2}" &
  recorder=$!
  wait_for_writes
}

stop_clients() {
  touch "$swarm_dir/stop"
  wait "$recorder" || die "the clients have failed"
}

acknowledged_writes() { grep -c '"written"' "$history" || :; }

has_writes() { [ "$(acknowledged_writes)" -ge "$1" ]; }

# Waits for more writes than the clients can have in flight.
wait_for_writes() { wait_for "acknowledged writes" has_writes $(($(acknowledged_writes) + 30)); }

count_operations() {
  local amount name
  while read -r amount name; do count "$name" "$amount"; done < <(
    jq -r --argjson clients ${#client_timeouts[@]} \
      '.outcome, (select(.outcome == "read") | "reads_on_pi\(.client / $clients | floor + 1)")' "$history" | sort | uniq -c
  )
}

# --- Checks ---

# Porcupine keeps every state that it visits, so a long search could otherwise exhaust the machine's memory.
check_history() { prlimit --as=$((4 << 30)) --core=0 "$CHECKER" check "$history"; }

check_planted_stale_read() {
  local relay report status=0 client=$((${#nodes[@]} * ${#client_timeouts[@]}))
  say "--- A planted stale read, by client $client"
  "$CHECKER" stale-relay "$swarm_dir/relay.sock" "$(socket_of 2)" >"$swarm_dir/relay.log" &
  relay=$!
  start_clients planted "35:$swarm_dir/relay.sock"
  wait_for "the relay to serve a stale read" test -s "$swarm_dir/relay.log"
  wait_for_writes
  stop_clients
  kill "$relay"
  report=$(check_history) || status=$?
  say "$report"
  [ "$status" != 0 ] || die "the checker has accepted the planted stale read"
  [ "$status" = "$violation_status" ] || die "the checker has failed"
  [[ ${report#*None of these} = *"client $client: read"* ]] ||
    die "the checker has found another violation than the planted one: see $history"
}

# Sets `order` to the faults in random order.
shuffle_faults() {
  local fault position
  order=()
  for fault in "${faults[@]}"; do
    position=$((RANDOM % (${#order[@]} + 1)))
    order=("${order[@]:0:position}" "$fault" "${order[@]:position}")
  done
}

wait_until_healthy() {
  local n
  for n in "${nodes[@]}"; do swarm_ready 3 "$n"; done
  wait_for_writes
}

run_round() {
  local fault leader follower other
  say "--- Round $1 of $rounds"
  shuffle_faults
  start_clients "round$1"
  for fault in "${order[@]}"; do
    leader=$(leader_machine)
    follower=$(((leader + RANDOM % 2) % 3 + 1))
    other=$((6 - leader - follower))
    say "at $((SECONDS - history_started)) s: $fault (leader pi$leader, follower pi$follower)"
    "fault_$fault"
    wait_until_healthy
    count "$fault"
    [ "$(leader_machine)" = "$leader" ] || count leader_changes
  done
  stop_clients
  count_operations
  check_history >&2 || die "the check of $history has failed (SEED=$seed)"
  say "The history is linearizable."
}

check_counts() {
  local name minimum too_low=()
  say "--- Counts"
  for name in $(printf '%s\n' "${!minimum_per_round[@]}" | sort); do
    minimum=$((minimum_per_round[$name] * rounds))
    say "$(printf '%-18s %7d   (at least %d)' "$name" "${counts[$name]:-0}" "$minimum")"
    [ "${counts[$name]:-0}" -ge "$minimum" ] || too_low+=("$name")
  done
  [ ${#too_low[@]} = 0 ] || die "the run proves too little; these counts are too low: ${too_low[*]}"
}

say "SEED=$seed"
RANDOM=$seed
rm -rf "$histories"
mkdir -p "$histories"
start_nodes 3
for n in "${nodes[@]}"; do
  disk_create "$n" 512M
  write_probe "$n"
done
swarm_init manager manager
check_planted_stale_read
for round in $(seq "$rounds"); do run_round "$round"; done
check_counts
