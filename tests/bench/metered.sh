#!/usr/bin/env bash
# Counts the IP bytes that an idle worker behind NAT sends and receives, with a heartbeat period of 60 s.
#   usage: sudo tests/bench/metered.sh     (SKEP=path skips the release build)
# The cluster has MANAGERS (default 1) managers, WORKERS (default 50) workers that each have their own
# masquerading router, and a global service that publishes a port. The count starts once the workers have
# been idle for SETTLE_SECONDS (default 130), and lasts COUNT_SECONDS (default 600). It includes
# a cluster check every 100 s, which is what the cron jobs of three managers add up to.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/lib/budgets.sh

BUDGET_MB=10 CHECK_SECONDS=100
managers=${MANAGERS:-1} workers=${WORKERS:-50} seconds=${COUNT_SECONDS:-600}
total=$((managers + workers))

# Replaces the function of nodes.sh. Node N has 10.9.N.2, and the switch's namespace is its router.
machine_network() {
  local n=$1 ns=$swarm_ns$1
  create_netns "$ns"
  ip -n "$ns" link add eth0 type veth peer name "p$n" netns "${swarm_ns}b"
  ip -n "${swarm_ns}b" address add "10.9.$n.1/24" dev "p$n"
  ip -n "${swarm_ns}b" link set "p$n" up
  ip -n "$ns" address add "10.9.$n.2/24" dev eth0
  ip -n "$ns" link set eth0 up
  ip -n "$ns" route add default via "10.9.$n.1"
}

# Worker N appears as 10.8.0.N. Its router accepts only responses, and forgets a mapping after 30 s.
start_routers() {
  local n public='' private=''
  for n in $(seq $((managers + 1)) "$total"); do
    public+="10.9.$n.2 : 10.8.0.$n, " private+="10.9.$n.2, "
  done
  on_switch nft -f - <<RULES
table ip routers {
  chain translate { type nat hook postrouting priority srcnat; snat to ip saddr map { $public }; }
  chain forward { type filter hook forward priority 0; ip daddr { $private } ct state != established drop; }
}
RULES
  on_switch ip route add blackhole 10.8.0.0/24
  on_switch sysctl -qw net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_{loose=0,timeout_established=30}
}

start_counter() {
  in_netns "$1" nft -f - <<'RULES'
table inet meter_bytes {
  counter total {}
  chain input { type filter hook prerouting priority -500; iifname eth0 counter name total; }
  chain output { type filter hook postrouting priority 500; oifname eth0 counter name total; }
}
RULES
}

count_nodes() { api_of 1 /nodes | jq "map(select($1)) | length"; }
all_are_outbound_only() { [ "$(count_nodes '.Status.Message // "" | contains("outbound-only")')" = "$workers" ]; }
sleep_until() { sleep $(($1 > SECONDS ? $1 - SECONDS : 0)); }
port_answers() { in_netns "$1" curl -fsS --max-time 5 -o /dev/null http://127.0.0.1:8080/; }

need_skep release
isolate "$@"
prepare_nodes "$total" "$SKEP"
start_routers
for n in "${nodes[@]}"; do power_on "$n"; done
on 1 init --advertise-addr 10.9.1.2 --dispatcher-heartbeat 60s >/dev/null
for n in "${nodes[@]:1}"; do
  role=worker
  ((n > managers)) || role=manager
  on "$n" join --token "$(on 1 join-token -q $role)" 10.9.1.2 >/dev/null 2>&1
done
WAIT_SECONDS=300 wait_for "all workers to be outbound-only" all_are_outbound_only
cli_timeout=600 on 1 service create -q --name web --mode global --publish 8080:80 skep/hello >/dev/null
sleep "${SETTLE_SECONDS:-130}"
start_counter "$total"
start=$SECONDS
for ((checks = 0; checks * CHECK_SECONDS < seconds; checks++)); do
  sleep_until $((start + checks * CHECK_SECONDS))
  # The check fails for the name server, which these machines lack.
  report=$(on $((checks % managers + 1)) check --cluster --format json) || :
  jq -e 'any(.Checks[]; .Check == "nodes") and all(.Checks[]; .Check != "nodes" or (.Problem | not))' \
    <<<"$report" >/dev/null || die "the check has not reached all nodes: $report"
done
sleep_until $((start + seconds))
bytes=$(in_netns "$total" nft -j list counter inet meter_bytes total | jq '.nftables[].counter.bytes // empty')
at_most "one of $workers workers with $managers managers, MB a day" $BUDGET_MB "$(calculate "$bytes * 86400 / $seconds / 1e6")"
at_least "nodes that are still ready" "$total" "$(count_nodes '.Status.State == "ready"')"
for n in 1 "$total"; do port_answers "$n" || die "the port of node $n does not answer"; done
enforce_budgets
