#!/usr/bin/env bash
# A swarm of three machines: how fast it forms, starts replicas and gets over the loss of a node or of
# its leader; whether lost packets make a node look dead; what a node costs while nothing happens.
#
# The machines are network namespaces of this one, so all of them share its cores and its disk.
#
#   sudo tests/bench/swarm.sh [form|node|leader|dropout|repeat|grace|loss|idle …]    (default: all)
#   ROUNDS=30   rounds of form, node, leader, dropout, repeat and grace   LOSS_SECONDS=600      IDLE_SECONDS=60
#   NODES=3     machines of idle                     SKEP=path skips the release build
#   BASELINE=path   a binary of release 0.6.0; idle managers may wake half as often as with it
#
# Fails if a result misses its budget by more than its noise.
#
# `repeat` has three managers and a worker. The leader loses power and restarts, and 0 to 4 s later
# a manager loses power. `grace` cuts a worker's power again while the first replacement of its task
# is in a stop grace period of 20 s. `loss` drops 10% of the packets that each manager sends and
# receives. Wake-ups in `idle` are the context switches of all skep processes.
set -euo pipefail
[ -z "${BASELINE:-}" ] || BASELINE=$(realpath -e "$BASELINE")
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. "$top/tests/lib/budgets.sh"
. "$top/tests/lib/usage.sh"
rounds=${ROUNDS:-30}
need_packages strace:strace python3:python3
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}
# The measured times must not include the start of `timeout`.
cli_timeout=

# Median and p99 in milliseconds of the microseconds in a file, as a line named $1.
told() {
  local p50 p99
  read -r p50 p99 < <(awk '{ print $1 / 1000 }' "$2" | percentiles)
  printf '  %-46s p50 %8s ms   p99 %8s ms   (%d rounds)\n' "$1" "$p50" "$p99" "$(wc -l <"$2")"
}

# Checks the p99 of the microseconds in file $3 against a budget of $2 ms. The samples are the p99 of
# random resamples (bootstrapping): their median is the p99 itself, and their spread is its noise.
p99_at_most() {
  at_most "  $1, p99 in ms" "$2" $(sort -n "$3" | awk '{ v[NR] = $1 / 1000 } END {
    srand(1)
    for (resample = 0; NR && resample < 201; resample++) {
      split("", drawn)
      for (i = 0; i < NR; i++) drawn[int(rand() * NR) + 1]++
      rank = 0
      for (seen = 0; seen < int(NR * 0.99 + 0.999); seen += drawn[rank]) rank++
      print v[rank]
    } }')
}

# Number of a service's running tasks, and the microseconds at which the last one got there.
# Machine $1 is asked for service $2; tasks on node $3 do not count.
running() {
  local line
  line=$(api_of "$1" "/tasks?filters=%7B%22service%22%3A%5B%22$2%22%5D%7D" | jq -r --arg not "${3:-}" '
    [.[] | select(.Status.State == "running" and .DesiredState == "running" and .NodeID != $not) | .Status.Timestamp]
    | "\(length) \(max // "-")"')
  case $line in *' -' | '') echo "0 0" ;; *) echo "${line% *} $(date -u -d "${line#* }" +%s%6N)" ;; esac
}

# Waits until $3 tasks of service $2 run, by machine $1; prints the microseconds since $4.
running_after() {
  local count at deadline=$((SECONDS + 120))
  while :; do
    read -r count at < <(running "$1" "$2" "${5:-}")
    [ "$count" -lt "$3" ] || break
    [ $SECONDS -lt $deadline ] || { on "$1" service ps "$2" >&2; die "$3 tasks of $2 did not run"; }
    sleep 0.02
  done
  echo $((at - $4))
}

# Waits until machine $1 shows node $2 in state $3.
state_is() {
  local deadline=$((SECONDS + 60))
  until [ "$(api_of "$1" /nodes | jq -r --arg id "$2" '.[] | select(.ID == $id) | .Status.State')" = "$3" ]; do
    [ $SECONDS -lt $deadline ] || die "node $2 is not $3"
  done
}

no_tasks() {
  local deadline=$((SECONDS + 60))
  until [ "$(api_of 1 /tasks | jq length)" = 0 ]; do
    [ $SECONDS -lt $deadline ] || die "tasks of removed services stay"
    sleep 0.05
  done
}

id_of() { api_of "$1" /info | jq -r .Swarm.NodeID; }

# Prints the number of the machine that leads.
leading_machine() {
  local address=
  until [ -n "$address" ]; do
    address=$(api_of 1 /nodes | jq -r '.[]? | objects | select(.ManagerStatus.Leader) | .ManagerStatus.Addr')
  done
  address=${address#10.9.1.}
  echo "${address%:*}"
}

form() {
  echo "form: init, join, first replicas"
  start_nodes 3 "$skep"
  local out=$swarm_dir round from token replicas
  for round in $(seq "$rounds"); do
    from=$(micros)
    on 1 init --advertise-addr 10.9.1.1 >/dev/null
    swarm_ready 1
    echo $(($(micros) - from)) >>"$out/init"
    token=$(on 1 join-token -q worker)
    from=$(micros)
    on 2 join --token "$token" 10.9.1.1 >/dev/null
    swarm_ready 2
    echo $(($(micros) - from)) >>"$out/worker"
    token=$(on 1 join-token -q manager)
    from=$(micros)
    on 3 join --token "$token" 10.9.1.1 >/dev/null
    swarm_ready 3
    echo $(($(micros) - from)) >>"$out/manager"
    for replicas in 1 10 50; do
      from=$(micros)
      on 1 service create -q -d --stop-signal KILL --name "s$replicas" --replicas "$replicas" skep/hello >/dev/null
      running_after 1 "s$replicas" "$replicas" "$from" >>"$out/create$replicas"
      on 1 service rm "s$replicas" >/dev/null
      no_tasks
    done
    swarm_reset
  done
  told "init until ready" "$out/init"
  told "join as a worker until ready" "$out/worker"
  told "join as a manager until ready and reachable" "$out/manager"
  for replicas in 1 10 50; do told "create of $replicas replicas until all run" "$out/create$replicas"; done
  stop_nodes
}

node() {
  echo "node: cable pulled, then kill -9 of everything on it"
  start_nodes 3 "$skep"
  swarm_init worker worker
  local out=$swarm_dir round from victim pids
  victim=$(id_of 3)
  on 1 service create -q -d --name web --replicas 6 skep/hello >/dev/null
  running_after 1 web 6 0 >/dev/null
  for round in $(seq "$rounds"); do
    on 1 service update -q -d --force web >/dev/null
    # As many as it had before are on the victim again.
    local deadline=$((SECONDS + 90))
    until [ "$(api_of 1 "/tasks?filters=%7B%22service%22%3A%5B%22web%22%5D%2C%22node%22%3A%5B%22$victim%22%5D%7D" |
      jq '[.[] | select(.Status.State == "running" and .DesiredState == "running")] | length')" -ge 2 ] &&
      [ "$(running 1 web | cut -d' ' -f1)" = 6 ]; do
      [ $SECONDS -lt $deadline ] || { on 1 service ps web >&2; die "the tasks do not come back to node 3"; }
      sleep 0.1
    done
    pids=$(machine_pids 3)
    from=$(micros)
    machine_cut 3
    machine_kill 3 $pids
    state_is 1 "$victim" down
    echo $(($(micros) - from)) >>"$out/down"
    running_after 1 web 6 "$from" "$victim" >>"$out/elsewhere"
    machine_plug 3
    machine_start 3
    state_is 1 "$victim" ready
  done
  told "node dies: down" "$out/down"
  told "node dies: its replicas run elsewhere" "$out/elsewhere"
  p99_at_most "node lost until its replicas run elsewhere" 3000 "$out/elsewhere"
  stop_nodes
}

leader() {
  echo "leader: kill -9 of its daemon, until another manager has taken a change"
  kill_leaders 1000
}

dropout() {
  echo "dropout: the leader's link is down for 2.3 s; 3 s later, the same as in the stage leader"
  kill_leaders 10000 2.3
}

# Kills the leader in each round.   usage: kill_leaders BUDGET_MS [SECONDS_OF_AN_EARLIER_DROP_OUT]
kill_leaders() {
  start_nodes 3 "$skep"
  swarm_init manager manager
  on 1 service create -q -d --name web skep/hello >/dev/null
  local out=$swarm_dir round from n leads other
  for round in $(seq "$rounds"); do
    if [ $# -gt 1 ]; then
      leads=$(leading_machine)
      machine_cut "$leads"
      sleep "$2"
      machine_plug "$leads"
      sleep 3
    fi
    leads=$(leading_machine)
    other=$((leads % 3 + 1))
    from=$(micros)
    kill -9 "${swarm_pids[leads]}"
    until on "$other" service update -q -d --label-add "round=$round" web >/dev/null 2>&1; do :; done
    echo $(($(micros) - from)) >>"$out/next"
    wait "${swarm_pids[leads]}" 2>/dev/null || :
    machine_start "$leads"
    swarm_ready 3 "$other"
    for n in 1 2 3; do swarm_ready 3 "$n"; done
  done
  told "leader dies: next service update is accepted" "$out/next"
  p99_at_most "leader lost until the next write" "$1" "$out/next"
  stop_nodes
}

# Cuts the power of manager $1, and restarts it after its replicas have been replaced. Appends the
# times to the files $2.write, $2.down, $2.elsewhere and $2.ready.
power_cycle() {
  local victim pids from writer n observer=$(($1 % 3 + 1))
  victim=$(id_of "$1")
  # This leaves the observer with an open connection for forwarded writes.
  on "$observer" network rm probe >/dev/null
  pids=$(machine_pids "$1")
  from=$(micros)
  machine_cut "$1"
  {
    on "$observer" network create -d overlay probe >/dev/null
    echo $(($(micros) - from)) >>"$2.write"
  } &
  writer=$!
  machine_kill "$1" $pids
  state_is "$observer" "$victim" down
  echo $(($(micros) - from)) >>"$2.down"
  swarm_ready 3 "$observer"
  echo $(($(micros) - from)) >>"$2.ready"
  # A machine that has just restarted has no replicas to replace, which gives a negative time.
  running_after "$observer" web 8 "$from" "$victim" | awk '$1 > 0' >>"$2.elsewhere"
  wait "$writer"
  # A power cut loses the packets in sockets and in the ARP queue. If the dead leader's last
  # heartbeats arrived, the followers would assume a slow link and lengthen their election timeouts.
  ss -N "$swarm_ns$1" --tcp --kill state connected >/dev/null
  ip -n "$swarm_ns$1" neighbour flush dev eth0
  machine_plug "$1"
  machine_start "$1"
  for n in 1 2 3; do swarm_ready 4 "$n"; done
}

repeat() {
  echo "repeat: three managers and a worker; the leader loses power and restarts, then a manager does 0 to 4 s later"
  start_nodes 4 "$skep"
  swarm_init manager manager worker
  on 1 network create -d overlay probe >/dev/null
  local out=$swarm_dir round leads which
  for round in $(seq "$rounds"); do
    on 1 service create -q -d --stop-signal KILL --name web --replicas 8 skep/hello >/dev/null
    running_after 1 web 8 0 >/dev/null
    leads=$(leading_machine)
    power_cycle "$leads" "$out/first"
    sleep $((round % 5))
    power_cycle $(((leads + round) % 3 + 1)) "$out/second"
    on 1 service rm web >/dev/null
    no_tasks
  done
  for which in first second; do
    told "$which loss: down" "$out/$which.down"
    told "$which loss: its replicas run elsewhere" "$out/$which.elsewhere"
    told "$which loss: all other nodes are ready" "$out/$which.ready"
    told "$which loss: a concurrent write succeeds" "$out/$which.write"
  done
  cat "$out/first.elsewhere" "$out/second.elsewhere" >"$out/elsewhere"
  p99_at_most "manager lost until its replicas run elsewhere" 3000 "$out/elsewhere"
  stop_nodes
}

grace() {
  echo "grace: a worker loses power again while its first replacement is in a stop grace period of 20 s"
  start_nodes 3 "$skep"
  swarm_init worker worker
  local out=$swarm_dir round from victim pids n which
  victim=$(id_of 3)
  busybox_archive "$out/busybox.tar" busybox:local
  for n in 1 2 3; do on "$n" image load -i "$out/busybox.tar" >/dev/null; done
  for round in $(seq "$rounds"); do
    # As PID 1, sleep ignores SIGTERM.
    on 1 service create -q -d --no-resolve-image --name web --replicas 3 --stop-grace-period 20s \
      --health-cmd 'cat /tmp/ready' --health-start-interval 100ms --health-start-period 1m \
      busybox:local sh -c 'sleep 1.5; echo >/tmp/ready; exec sleep 1000' >/dev/null
    running_after 1 web 3 0 >/dev/null
    for which in first second; do
      mapfile -t pids < <(machine_pids 3)
      from=$(micros)
      machine_cut 3
      machine_kill 3 "${pids[@]}"
      state_is 1 "$victim" down
      # The time is negative if the first replacement had kept the slot.
      [ $which = first ] || running_after 1 web 3 "$from" "$victim" | awk '$1 > 0' >>"$out/elsewhere"
      sleep 0.4
      machine_plug 3
      machine_start 3
      sleep 3
    done
    on 1 service rm web >/dev/null
    no_tasks
  done
  [ -s "$out/elsewhere" ] || die "the worker had no replica at any second loss"
  told "second loss: its replica is healthy elsewhere" "$out/elsewhere"
  stop_nodes
}

loss() {
  local seconds=${LOSS_SECONDS:-600} n downs
  echo "loss: each of three nodes loses 10 % of what it sends and gets, for $seconds s"
  start_nodes 3 "$skep"
  swarm_init manager manager
  on 1 service create -q -d --name web --replicas 6 skep/hello >/dev/null
  running_after 1 web 6 0 >/dev/null
  ip netns exec "${swarm_ns}b" nft -f - <<'NFT'
table bridge loss {
  chain lose { type filter hook forward priority 0; numgen random mod 100 < 10 counter drop; }
}
NFT
  local tasks
  tasks=$(on 1 service ps -q --no-trunc web | sort)
  for n in 1 2 3; do wc -l <"$swarm_dir/$n/log" >"$swarm_dir/$n/lines"; done
  sleep "$seconds"
  downs=$(for n in 1 2 3; do tail -n "+$(($(cat "$swarm_dir/$n/lines") + 1))" "$swarm_dir/$n/log"; done | grep -c 'is Down' || :)
  printf '  dropped: %s\n' "$(ip netns exec "${swarm_ns}b" nft list chain bridge loss lose | sed -n 's/.*counter \(packets [0-9]*\).*/\1/p')"
  printf '  nodes held for down: %s (goal 0), changes of the leader: %s, tasks moved: %s\n' "$downs" \
    "$(for n in 1 2 3; do tail -n "+$(($(cat "$swarm_dir/$n/lines") + 1))" "$swarm_dir/$n/log"; done | grep -c 'this node leads' || :)" \
    "$(comm -13 <(echo "$tasks") <(on 1 service ps -q --no-trunc web | sort) | wc -l)"
  stop_nodes
}

# Starts $2 idle nodes of binary $1. Sets `leads` to the leader's machine, and `usage` to what each
# machine uses in $3 seconds.
measure_idle() {
  local size=$2 n roles=(manager manager) samplers=()
  start_nodes "$size" "$1"
  for n in $(seq 4 "$size"); do roles+=(worker); done
  swarm_init "${roles[@]}"
  on 1 service create -q -d --name web --mode global skep/hello >/dev/null
  running_after 1 web "$size" 0 >/dev/null
  leads=$(leading_machine)
  sleep 20
  for n in $(seq "$size"); do
    measure_usage "$swarm_dir/$n" "$3" >"$swarm_dir/$n.usage" &
    samplers[n]=$!
  done
  for n in $(seq "$size"); do
    wait "${samplers[n]}"
    usage[n]=$(<"$swarm_dir/$n.usage")
    printf '  machine %2d (%s): %s\n' "$n" \
      "$([ "$n" = "$leads" ] && echo leader || { [ "$n" -le 3 ] && echo follower; } || echo worker)" "$(usage_summary "${usage[n]}")"
  done
  [ "$(leading_machine)" = "$leads" ] || die "the leader of an idle swarm changed"
}

idle() {
  local seconds=${IDLE_SECONDS:-60} size=${NODES:-3} n leads usage=() old_leader old_follower
  if [ -n "${BASELINE:-}" ]; then
    echo "idle: the baseline, $BASELINE"
    measure_idle "$BASELINE" "$size" "$seconds"
    old_leader=${usage[leads]} old_follower=${usage[leads % 3 + 1]}
    stop_nodes
  fi
  echo "idle: $size nodes, three of them managers, a service on each, for $seconds s"
  measure_idle "$skep" "$size" "$seconds"
  [ "$size" != 3 ] || at_most "  leader of three: CPU, % of a core" 0.6 $(usage_samples "${usage[leads]}" cpu)
  if [ -n "${BASELINE:-}" ]; then
    at_most "  leader: wake-ups against the baseline" 0.5 \
      $(usage_ratios "${usage[leads]}" "$old_leader" wakeups)
    at_most "  follower: wake-ups against the baseline" 0.5 \
      $(usage_ratios "${usage[leads % 3 + 1]}" "$old_follower" wakeups)
  fi
  at_most "  all machines: bytes to disk" 0 "$(usage_total "${usage[*]}" written)"
  strace -f -qq -e signal=none -e trace=fsync,fdatasync,sync_file_range,syncfs -o "$swarm_dir/trace" -p "${swarm_pids[leads]}" &
  local tracer=$!
  sleep "$seconds"
  kill "$tracer"
  wait "$tracer" 2>/dev/null || :
  at_most "  leader: fsyncs in $seconds s" 0 "$(grep -c sync "$swarm_dir/trace" || :)"
  stop_nodes
}

[ $# -gt 0 ] || set -- form node leader dropout repeat grace loss idle
for part in "$@"; do
  case $part in
    form | node | leader | dropout | repeat | grace | loss | idle) "$part" ;;
    *) die "unknown part: $part (form, node, leader, dropout, repeat, grace, loss, idle)" ;;
  esac
done
enforce_budgets
