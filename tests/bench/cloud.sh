#!/usr/bin/env bash
# Measures deploys and failovers on three managers behind 1:1 NAT, which reach each other only at their
# public addresses.
#   usage: sudo tests/bench/cloud.sh [STAGE…]     (SKEP=path skips the release build)
# The default is both stages:
#   updates   Runs UPDATES (default 100) forced updates of three replicas behind HAProxy, under load,
#             alternating between start-first and stop-first. The server needs 0.3 s for a request, and
#             exits at once on SIGTERM. Fails if a request fails, or if an update does not end with one
#             replica on each node.
#   leaders   Cuts the leader's power LOSSES (default 50) times, every fifth time after a clean shutdown.
#             Fails unless the other managers accept changes each time, and every stored address stays
#             public. A new cluster is formed after every LOSSES_PER_CLUSTER (default 3) losses.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/lib/budgets.sh
. tests/lib/nat.sh

CLIENTS=9
PORT=8080
BALANCER=203.0.113.254
ELECTION_SECONDS_MAX=20
# A new leader must still accept a change this long after its first one.
STABLE_SECONDS=2
updates=${UPDATES:-100} losses=${LOSSES:-50} losses_per_cluster=${LOSSES_PER_CLUSTER:-3}

start_cluster() {
  start_nodes_behind_nat 3
  swarm_init_behind_nat
}

# --- Updates ---

# The shell is process 1, so its exit kills the requests that are in flight.
load_server_image() {
  local root=$swarm_dir/image applet
  mkdir -p "$root"/{bin,www/cgi-bin}
  cp /bin/busybox "$root/bin"
  for applet in sh httpd sleep wget; do ln -s busybox "$root/bin/$applet"; done
  echo healthy >"$root/www/health"
  cat >"$root/www/cgi-bin/slow" <<'SCRIPT'
#!/bin/sh
sleep 0.3
printf 'Content-Type: text/plain\r\n\r\ndone\n'
SCRIPT
  chmod +x "$root/www/cgi-bin/slow"
  pack_image "$root" slow:local \
    '{"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "trap exit TERM; httpd -f -h /www & wait"]}' "$(dpkg --print-architecture)"
  load_image "$root.tar"
}

# Like a cloud's load balancer, HAProxy does not retry a connection that a node refuses.
start_balancer() {
  local n
  cat >"$swarm_dir/haproxy.cfg" <<CONFIG
global
  nbthread 1
  maxconn 100
defaults
  mode tcp
  retries 0
  timeout connect 5s
  timeout client 30s
  timeout server 30s
listen web
  bind $BALANCER:80
  balance roundrobin
CONFIG
  for n in "${nodes[@]}"; do echo "  server pi$n $(public_address "$n"):$PORT check"; done >>"$swarm_dir/haproxy.cfg"
  nsenter "--net=/run/netns/${swarm_ns}b" haproxy -db -f "$swarm_dir/haproxy.cfg" &
  balancer_pid=$!
  wait_for HAProxy responds_at $BALANCER:80
}

responds_at() { on_switch curl -fs --max-time 2 "http://$1/health"; }

# Prints the tasks that have not ended.
live_tasks() {
  api_of 1 /tasks | jq '[.[] | select(.Status.State | IN("complete", "shutdown", "failed", "rejected") | not)]'
}

# Succeeds if three tasks of this forced update run, and all others have ended. The manager's monitor
# period may still be running.   usage: has_converged UPDATE
has_converged() {
  live_tasks | jq -e --argjson update "$1" \
    'length == 3 and all(.Status.State == "running" and (.Spec.ForceUpdate // 0) == $update)'
}

count_requests() { grep -c "^$1" "$swarm_dir/requests" || :; }

stage_updates() {
  local n update order start load_pid balancer_pid used_nodes uneven=0
  start_cluster
  load_server_image
  on 1 service create --detach --name web --replicas 3 --publish $PORT:80 \
    --health-cmd 'wget -q -O /dev/null http://127.0.0.1/health' --health-start-period 30s \
    --health-start-interval 100ms slow:local >/dev/null
  wait_for "three healthy replicas" has_converged 0
  for n in "${nodes[@]}"; do wait_for "the port of node $n" responds_at "$(public_address "$n"):$PORT"; done
  start_balancer
  nsenter "--net=/run/netns/${swarm_ns}b" python3 tests/bench/cloud/load.py $BALANCER 80 $CLIENTS \
    >"$swarm_dir/requests" &
  load_pid=$!
  wait_for "the first response" grep -q ^ok "$swarm_dir/requests"

  start=$SECONDS
  for update in $(seq "$updates"); do
    if ((update % 2)); then order='start-first'; else order='stop-first'; fi
    on 1 service update --detach --force --update-order $order web >/dev/null
    wait_for "update $update ($order)" has_converged "$update"
    used_nodes=$(live_tasks | jq 'map(.NodeID) | unique | length')
    if [ "$used_nodes" != 3 ]; then
      say "update $update ($order) left the replicas on $used_nodes nodes"
      uneven=$((uneven + 1))
    fi
    ((update % 10)) || say "after $update updates: $(count_requests failed) of $(count_requests '') requests failed"
  done
  kill $load_pid || die "the load generator exited early"
  wait $load_pid
  kill "$balancer_pid"
  wait "$balancer_pid" || :

  echo "$updates updates in $((SECONDS - start)) s, with $(count_requests '') requests"
  sed -n '/^failed/p' "$swarm_dir/requests" | sort | uniq -c
  at_most "failed requests" 0 "$(count_requests failed)"
  at_most "updates that did not end with one replica on each node" 0 $uneven
  stop_nodes
}

# --- Leaders ---

# Prints the number of the leader. Its host name identifies it even if its address is wrong.
current_leader() {
  api_of 1 /nodes | jq -er '.[] | select(.ManagerStatus.Leader) | .Description.Hostname | ltrimstr("pi")'
}

# Each attempt has a new name, because one that timed out may have been committed.   usage: commit_change NODE
commit_change() { echo data | cli_timeout=2 on "$1" config create "change-$(micros)" -; }

accepts_change() { WAIT_SECONDS=$ELECTION_SECONDS_MAX POLL_SECONDS=0.05 poll commit_change "$1"; }

# Fails, and says why, unless a manager reports each node with its public address.   usage: has_public_addresses NODE
has_public_addresses() {
  local n stored expected
  expected=$(for n in "${nodes[@]}"; do echo "pi$n $(public_address "$n") $(public_address "$n"):2377"; done)
  stored=$(api_of "$1" /nodes | jq -r '.[] | "\(.Description.Hostname) \(.Status.Addr) \(.ManagerStatus.Addr)"' | sort)
  [ "$stored" != "$expected" ] || return 0
  say "the stored addresses are not the public ones:"$'\n'"$stored"
  return 1
}

# Cuts the leader's power, and sets `lost_at` to that time. The caller runs power_off later, because it
# would delay the measurement.   usage: lose_leader NODE power-cut|shutdown
lose_leader() {
  local pids
  mapfile -t pids < <(node_processes "$1")
  [ "$2" != shutdown ] || on "$1" system shutdown >/dev/null
  lost_at=$(now_ms)
  machine_cut "$1"
  machine_kill "$1" "${pids[@]}"
}

# Checks the two remaining managers, and sets `failover_ms`.   usage: check_failover LOST_NODE
check_failover() {
  local survivor=$(($1 % 3 + 1)) other=$((($1 + 1) % 3 + 1))
  if ! accepts_change $survivor; then
    say "pi$survivor accepted no change in $ELECTION_SECONDS_MAX s"
    return 1
  fi
  failover_ms=$(($(now_ms) - lost_at))
  sleep $STABLE_SECONDS
  if ! accepts_change $other; then
    say "pi$survivor accepted a change, but then pi$other accepted none in $ELECTION_SECONDS_MAX s"
    return 1
  fi
  has_public_addresses $other
}

# Prints the median and the maximum of the times.   usage: print_times EVENT MILLISECONDS…
print_times() {
  [ $# -gt 1 ] || return 0
  echo "from $1 to an accepted change: median $(median "${@:2}") ms," \
    "maximum $(printf '%s\n' "${@:2}" | sort -n | tail -n 1) ms, in $(($# - 1)) losses"
}

stage_leaders() {
  local loss kind leader lost_at failover_ms has_passed cluster_losses=0 power_cut_times=() shutdown_times=()
  for loss in $(seq "$losses"); do
    ((cluster_losses > 0)) || start_cluster
    cluster_losses=$((cluster_losses + 1))
    if ((loss % 5)); then kind=power-cut; else kind=shutdown; fi
    leader=$(current_leader)
    lose_leader "$leader" $kind
    has_passed=1
    check_failover "$leader" || has_passed=
    power_off "$leader"
    if [ -n "$has_passed" ]; then
      power_on "$leader"
      swarm_ready 3 "$leader"
      has_public_addresses "$leader" || has_passed=
    fi

    if [ -z "$has_passed" ]; then
      say "loss $loss ($kind of pi$leader): FAILED"
      tail -v -n 8 "$swarm_dir"/*/log >&2
    else
      say "loss $loss ($kind of pi$leader): a change was accepted after $failover_ms ms"
      if [ $kind = shutdown ]; then shutdown_times+=("$failover_ms"); else power_cut_times+=("$failover_ms"); fi
    fi
    if [ -z "$has_passed" ] || ((cluster_losses == losses_per_cluster || loss == losses)); then
      stop_nodes
      cluster_losses=0
    fi
  done
  print_times "a power cut" "${power_cut_times[@]}"
  print_times "the end of a shutdown" "${shutdown_times[@]}"
  at_least "losses with a new leader and public addresses" "$losses" $((${#power_cut_times[@]} + ${#shutdown_times[@]}))
}

[ $# != 0 ] || set -- updates leaders
for name; do [[ $name = @(updates|leaders) ]] || die "unknown stage '$name': use updates or leaders"; done
for number in "$updates" "$losses" "$losses_per_cluster"; do
  [[ $number =~ ^[1-9][0-9]*$ ]] || die "UPDATES, LOSSES and LOSSES_PER_CLUSTER must be positive numbers, not '$number'"
done
need_packages haproxy:haproxy python3:python3
need_skep release
isolate "$@"
for name; do "stage_$name"; done
enforce_budgets
