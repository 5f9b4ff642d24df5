#!/usr/bin/env bash
# Compares the idle leader of 100 nodes with that of 10, and then cuts the power of ten workers at
# once. Each swarm has three managers, and one replica per node. The nodes are network namespaces,
# so all of them share this machine's cores.
#
# Fails if the leader's CPU time, memory or traffic grows over 1.2 times as fast as the number of
# nodes, or if the lost replicas take over 5 s to run elsewhere.
#
#   sudo tests/bench/scale.sh
#   NODES=100  SETTLE_SECONDS=20  IDLE_SECONDS=20  ROUNDS=3    SKEP=path skips the release build
#
# 100 idle nodes use about one core, so the machine must be otherwise idle.
#
# shellcheck disable=SC2154 # nodes.sh sets the swarm_ variables.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/lib/budgets.sh
. tests/lib/usage.sh

SMALL=10 MANAGERS=3 LOST=10 STEP=5
large=${NODES:-100} rounds=${ROUNDS:-3}
((MANAGERS + rounds * LOST <= large && large <= 250)) ||
  die "NODES must be between $((MANAGERS + rounds * LOST)) and 250, because each round loses $LOST other workers"
# All namespaces share one neighbour table.
(($(</proc/sys/net/ipv4/neigh/default/gc_thresh3) > large * large)) ||
  not_run "$large nodes need the sysctl net.ipv4.neigh.default.gc_thresh3 above $((large * large))"
need_packages python3:python3
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}

# Waits until $1 replicas run outside the nodes in the JSON array $2. Prints when the last started.
last_replica_started() {
  local started deadline=$((SECONDS + 120))
  while :; do
    started=$(api_of 1 /tasks | jq -r --argjson count "$1" --argjson lost "$2" '
      arrays | map(select(.Status.State == "running" and .DesiredState == "running" and (.NodeID | IN($lost[]) | not)))
      | select(length >= $count) | map(.Status.Timestamp) | max')
    [ -z "$started" ] || break
    [ $SECONDS -lt $deadline ] || die "$1 replicas did not run"
    sleep 0.5
  done
  date -u -d "$started" +%s.%N
}

# Starting many nodes on few cores can starve the managers, and so cause an election.
retry() {
  local deadline=$((SECONDS + 60))
  until "$@"; do
    [ $SECONDS -lt $deadline ] || die "the swarm does not recover; the machine may be overloaded"
    sleep 2
  done
}

# Starts a swarm of $1 nodes, and sets `usage` to that of its idle leader.
measure_idle_leader() {
  local size=$1 n token leader
  start_nodes "$size" "$skep"
  swarm_init manager manager
  token=$(on 1 join-token -q worker)
  for n in $(seq $((MANAGERS + 1)) "$size"); do retry on "$n" join --token "$token" 10.9.1.1 >/dev/null; done
  swarm_ready "$size"
  retry on 1 service create -q -d --stop-signal KILL --name web --replicas 0 skep/hello >/dev/null
  # Each node packs skep/hello for its first task. If all did that at once, they would starve the managers.
  for n in $(seq "$STEP" "$STEP" $((size - 1))) "$size"; do
    retry on 1 service scale -d "web=$n" >/dev/null
    last_replica_started "$n" '[]' >/dev/null
  done
  sleep "${SETTLE_SECONDS:-20}"
  leader=$(leader_machine)
  usage=$(measure_usage "$swarm_dir/$leader" "${IDLE_SECONDS:-20}")
  [ "$(leader_machine)" = "$leader" ] || die "the leader of $size idle nodes changed"
  echo "leader of $size nodes: $(usage_summary "$usage")"
  # If the workers together need all cores, the results say little about the leader.
  echo "worker of $size nodes: $(usage_summary "$(measure_usage "$swarm_dir/$size" 3)")"
}

# Cuts the power of the given machines, appends the seconds until their replicas run elsewhere to
# `replaced`, and restarts them.
lose_machines() {
  local n pids lost replicas cut_at started
  lost=$(for n; do api_of "$n" /info; done | jq -s 'map(.Swarm.NodeID)')
  replicas=$(api_of 1 /tasks | jq --argjson lost "$lost" \
    'map(select(.DesiredState == "running" and (.NodeID | IN($lost[])))) | length')
  ((replicas > 0)) || die "machines $* have no replicas"
  mapfile -t pids < <(for n; do machine_pids "$n"; done)
  cut_at=$EPOCHREALTIME
  printf 'link set p%s down\n' "$@" | ip -n "${swarm_ns}b" -batch -
  for n; do machine_kill "$n" "${pids[@]}"; done 2>/dev/null
  started=$(last_replica_started "$large" "$lost")
  replaced+=("$(awk -v from="$cut_at" -v to="$started" 'BEGIN { print to - from }')")
  echo "$# nodes lost: their $replicas replicas run elsewhere after ${replaced[-1]} s"
  for n; do
    machine_plug "$n"
    machine_start "$n"
  done
  swarm_ready "$large"
}

measure_idle_leader "$SMALL"
small_usage=$usage
stop_nodes

measure_idle_leader "$large"
growth_max=$(awk -v large="$large" -v small="$SMALL" 'BEGIN { print 1.2 * large / small }')
# All nodes share the pages of the binary, so only anonymous memory compares fairly.
for quantity in cpu:"CPU time" anon:"anonymous memory" pss:PSS sent:traffic; do
  mapfile -t ratios < <(usage_ratios "$usage" "$small_usage" "${quantity%%:*}")
  at_most "leader's ${quantity#*:}, $large nodes against $SMALL" "$growth_max" "${ratios[@]}"
done

replaced=()
for round in $(seq "$rounds"); do
  mapfile -t machines < <(seq $((large - round * LOST + 1)) $((large - (round - 1) * LOST)))
  lose_machines "${machines[@]}"
done
at_most "$LOST nodes lost until their replicas run elsewhere, s" 5 "${replaced[@]}"
stop_nodes
enforce_budgets
