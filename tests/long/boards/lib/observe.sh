# shellcheck shell=bash disable=SC2154 # nodes.sh, postgres.sh and boards.sh set variables.
# Observes the boards: their tasks, elections, connections, HTTP requests and commands.

# Prints a service's running tasks on each board as pi1 knows them, such as 3/3/3.
placement() {
  local tasks
  tasks=$(on 1 service ps --filter desired-state=running --format '{{.Node}} {{.CurrentState}}' "$1") || return
  awk '$2 == "Running" { n[$1]++ } END { printf "%d/%d/%d\n", n["pi1"], n["pi2"], n["pi3"] }' <<<"$tasks"
}

# Prints the containers that really run, from runc. One that has restarted has another PID.
containers() {
  local n
  for n in "${nodes[@]}"; do
    ! board_is_on "$n" || runc --root "$swarm_dir/$n/exec/runc" list --format json 2>/dev/null |
      jq -r --arg node "pi$n" '.[]? | select(.status == "running" or .status == "paused") | "\($node) \(.id) \(.pid)"'
  done | sort
}

# Replaces the function of nodes.sh, because a board without free memory may never respond.
api_of() { curl -s --max-time 30 --unix-socket "$swarm_dir/$1/exec/skep.sock" "http://localhost$2" || :; }

# usage: metric NODE NAME
metric() { api_of "$1" /metrics | awk -v name="skep_$2" '$1 == name { print $2 }'; }

raft_term() {
  local n
  for n in "${managers[@]}"; do metric "$n" raft_term; done | sort -n | tail -n 1 | grep .
}

leader() {
  local n
  for n in "${managers[@]}"; do [ "$(metric "$n" raft_is_leader)" != 1 ] || echo "$n"; done | grep -m 1 .
}

# Counts events since a daemon started.   usage: count_events NODE JQ_CONDITION
count_events() { api_of "$1" "/events?since=1&until=$EPOCHSECONDS" | jq -s "map(select($2)) | length"; }

down_verdicts() { count_events 1 '.Type == "node" and .Actor.Attributes["state.new"] == "down"'; }

# Count the connections that the clients of deploy_databases have opened or attempted.
db_connections() { wc -l <"$shared/db-connections"; }
mqtt_connections() { grep -c 'New client connected' "$shared/mqtt.log"; }

# Records the state with which the following functions compare.
record_baseline() {
  containers >"$swarm_dir/baseline"
  [ -s "$swarm_dir/baseline" ] || die "no container runs"
  baseline_term=$(raft_term)
}

stopped_tasks() { containers | comm -23 "$swarm_dir/baseline" - | wc -l; }
new_tasks() { containers | comm -13 "$swarm_dir/baseline" - | wc -l; }

# Counts Raft terms, so an election without a winner counts too.
elections() { echo $(($(raft_term) - baseline_term)); }

# Every node is ready, and as many containers run as in the baseline.
has_settled() {
  [ "$(on 1 node ls --format '{{.Status}}' | grep -c Ready)" = ${#nodes[@]} ] &&
    [ "$(containers | wc -l)" = "$(wc -l <"$swarm_dir/baseline")" ]
}

# Runs a command in the background until stop_observers.   usage: observe LOG COMMAND…
observe() {
  "${@:2}" >"$swarm_dir/$1" 2>&1 </dev/null &
  echo $! >>"$swarm_dir/observers"
}

stop_observers() {
  local pid
  [ -e "$swarm_dir/observers" ] || return 0
  for pid in $(<"$swarm_dir/observers"); do
    # shellcheck disable=SC2046 # One argument for each process.
    kill "$pid" $(descendants "$pid") 2>/dev/null || :
  done
  rm "$swarm_dir/observers"
}

# Sends ten HTTP requests a second from the switch, and logs them to $swarm_dir/requests-PORT.
#   usage: start_requests PORT NODE…
start_requests() {
  local targets=("${@:2}")
  observe "requests-$1" on_switch python3 -S tests/long/boards/lib/http_probe.py "$1" "${targets[@]/#/10.9.1.}"
  wait_for "requests to port $1" requests_succeed "$1"
}

# The last 40 requests succeeded. That takes longer than a request needs to time out.
requests_succeed() { [ "$(tail -n 40 "$swarm_dir/requests-$1" | grep -c ' ok$')" = 40 ]; }

# usage: failed_requests PORT [SINCE_MS]
failed_requests() { awk -v since="${2:-0}" '$1 >= since && $4 != "ok"' "$swarm_dir/requests-$1" | wc -l; }

# Prints the milliseconds from a time until the first response that no failure follows, or "never".
#   usage: recovery_ms PORT SINCE_MS
recovery_ms() {
  sort -n "$swarm_dir/requests-$1" | awk -v since="$2" '
    $1 < since { next }
    $4 != "ok" { first = 0; next }
    !first || $2 < first { first = $2 }
    END { print first ? first - since : "never" }'
}

# Prints the longest time without a response, up to now.   usage: longest_gap_ms PORT
longest_gap_ms() {
  { awk '$4 == "ok" { print $2 }' "$swarm_dir/requests-$1" && now_ms; } | sort -n |
    awk 'NR > 1 && $1 - last > gap { gap = $1 - last } { last = $1 } END { print gap + 0 }'
}

# Prints "ok COMMAND" or "failed COMMAND: status N: OUTPUT".   usage: try_command NODE ARGUMENT…
try_command() {
  local output
  if output=$(on "$@" 2>&1); then echo "ok pi$*"; else echo "failed pi$*: status $?: ${output//$'\n'/ }"; fi
}

# Runs a user's commands on each manager in turn, until $swarm_dir/commands.stop exists.
run_commands() {
  local round=0 n
  while [ ! -e "$swarm_dir/commands.stop" ]; do
    n=${managers[round % ${#managers[@]}]}
    try_command "$n" config create "config$round" - <<<"$round"
    try_command "$n" service ls
    if ((round % 10 == 2)); then
      try_command "$n" compose -p deployed -f - up -d <<<"services: {app: {image: 'web:local', environment: [ROUND=$round]}}"
    fi
    round=$((round + 1))
    sleep 1
  done
}

# Runs commands for a time, and lets the last one finish.   usage: run_commands_for SECONDS
run_commands_for() {
  rm -f "$swarm_dir/commands.stop"
  run_commands >"$swarm_dir/commands" &
  sleep "$1"
  touch "$swarm_dir/commands.stop"
  wait $!
}
