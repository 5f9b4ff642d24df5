# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The outages that three managers with an automatic failover must survive without a command. The setting
# defines failover_seconds, and use_node, which continues the user's work on another node.

# Sets $holder to the node that has the data, which a failover changes.
find_holder() {
  local name
  name=$(on "$home" volume standby ls --format '{{.From}}')
  [[ $name = pi? ]] || die "no node has the data: $name"
  holder=${name#pi}
}

# Sets $victim to the data's node, the leader or any manager, and takes the user off it.
choose_victim() {
  choose_manager
  case $((RANDOM % 3)) in
  0) victim=$holder ;;
  1) victim=$(leader) || die "the cluster has no leader" ;;
  2) victim=$chosen ;;
  esac
  note "the victim is pi$victim; pi$holder has the data"
  choose_manager "$victim"
  use_node "$chosen"
  interrupts_traffic
}

# Every service runs all its replicas on the remaining nodes.
has_left_victim() {
  local tasks
  tasks=$(on "$home" stack ps --filter desired-state=running --format '{{.Node}} {{.CurrentState}}' shop) || return
  ! grep -qE "^pi$victim " <<<"$tasks" && ! grep -qv ' Running' <<<"$tasks" && fetch 8080 state && fetch 8081 state
}

# The leader waits up to two minutes for a node that was unreliable, or if the cluster has just started.
wait_for_failover() {
  local start=$SECONDS
  WAIT_SECONDS=$((failover_seconds + 180)) POLL_SECONDS=1 wait_for "the services to leave pi$victim" has_left_victim
  note "all services run again after $((SECONDS - start)) s"
}

# A failover loses the writes since the last round.   usage: allow_failover_loss OUTAGE_START
allow_failover_loss() { [ "$victim" != "$holder" ] || allow_loss $(($1 - lost_seconds_max)) "$EPOCHSECONDS"; }

# The power returns before a failover.
step_short_power_cut() {
  choose_victim
  cut_power "$victim"
  switch_on_nodes "$victim"
}

step_long_power_cut() {
  local start=$EPOCHSECONDS
  choose_victim
  cut_power "$victim"
  allow_failover_loss "$start"
  wait_for_failover
  check_service
  check_data
  switch_on_nodes "$victim"
}

# The database keeps running, and nothing is lost.
step_short_partition() {
  local before
  choose_victim
  before=$(database_task)
  disconnect "$victim"
  sleep $((1 + RANDOM % 5))
  reconnect "$victim"
  wait_for_managers
  [ "$(database_task)" = "$before" ] || die "a short partition has restarted the database"
}

database_task() { on "$home" service ps -q --filter desired-state=running shop_db; }

# Clients may still reach the victim, so its lease must end before the failover.
step_long_partition() {
  local start=$EPOCHSECONDS
  choose_victim
  disconnect "$victim"
  wait_for_failover
  allow_failover_loss "$start"
  ! in_netns "$victim" curl -sf --max-time 2 127.0.0.1:8081/state || die "pi$victim still serves an old database"
  reconnect "$victim"
  wait_for_managers
}

# usage: set_cpu_percent NODE PERCENT
set_cpu_percent() {
  if has_cgroup_v2; then
    echo "${2}000 100000" >"$(cgroup_of "$1" cpu)/cpu.max"
  else
    echo "${2}000" >"$(cgroup_of "$1" cpu)/cpu.cfs_quota_us"
  fi
}

# A neighbour takes nearly all of a node's CPU time.
step_starved_node() {
  local start=$EPOCHSECONDS
  choose_victim
  set_cpu_percent "$victim" 1
  sleep $((10 + RANDOM % 20))
  set_cpu_percent "$victim" 50
  wait_for_managers
  allow_failover_loss "$start"
}
