#!/usr/bin/env bash
# Runs PostgreSQL without constraints on three managers, with an inserting client on another node,
# through random faults, updates and volume moves. After each round, every acknowledged row must
# exist, the database must have been initialised once, two servers must never have shared its
# volume, and only one node may have that volume.
#   usage: sudo tests/long/postgres/faults.sh
# ROUNDS (default 100) and SEED select the faults. FAULTS limits their kinds. SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/postgres.sh
isolate "$@"

rounds=${ROUNDS:-100}
seed=${SEED:-$RANDOM}
read -ra faults <<<"${FAULTS:-link_drop reboot power_cut drain bad_image bad_command start_first \
  rollback scale_to_zero kill_daemon kill_shim move move_drain move_kill_source move_kill_target \
  move_kill_leader move_link_cut move_full_disk}"

print_diagnostics() {
  on 1 service ps --no-trunc db
  on 1 volume move --list
  on 1 service logs --tail 10 db
  say "FAILED with SEED=$seed"
}

deploy() {
  local create=(service create -d --no-resolve-image --network back --restart-delay 100ms
    "${shared_mount[@]}")
  on 1 network create back
  on 1 node update --availability pause "pi$client_node"
  on 1 "${create[@]}" --name db --mount "src=data,dst=$pgdata" -p 5432:5432 --update-monitor 1s \
    --health-cmd 'pg_isready -h 127.0.0.1' --health-interval 500ms --health-retries 60 \
    postgres:local sh /server
  wait_for "the database" db_task
  on 1 node update --availability active "pi$client_node"
  on 1 "${create[@]}" --name client --constraint "node.hostname==pi$client_node" --stop-signal KILL \
    postgres:local sh /client
  ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
}

# Prints the id of the running database task. Fails if there is none.
db_task() {
  on 1 service ps db --no-trunc -f desired-state=running --format '{{.ID}} {{.CurrentState}}' |
    awk '$2 == "Running" { print $1; found = 1 } END { exit !found }'
}

is_replaced() { local task && task=$(db_task) && [ "$task" != "$1" ]; }

is_stopped() { [[ $(on 1 service ps db --format '{{.CurrentState}}') != *Running* ]]; }

update_is() { [[ $(api_of 1 /services/db | jq -r .UpdateStatus.State) =~ ^($1)$ ]]; }

update() { on 1 service update -d --no-resolve-image "$@" db; }

db_node() {
  local name
  name=$(on 1 service ps db -f desired-state=running --format '{{.Node}}' | grep -m 1 .)
  echo "${name#pi}"
}

last_move() { api_of 1 /skep/volume-moves | jq -r ".Moves[-1].$1"; }

move_is() { [[ $(last_move Phase) =~ ^($1)$ ]]; }

moves_have_ended() {
  api_of 1 /skep/volume-moves | jq -e '.Moves | all(.Phase == "completed" or .Phase == "failed")'
}

# Prints the nodes with a copy of the database, whether it is a volume or a staging copy.
copies() {
  local n
  for n in "${nodes[@]}"; do
    [ -z "$(find "$swarm_dir/$n/data/volumes" -name PG_VERSION -print -quit)" ] || echo "$n"
  done
}

has_one_copy() { [ "$(copies)" = "$(db_node)" ]; }

verify() {
  swarm_ready ${#nodes[@]}
  wait_for "the moves to end" moves_have_ended
  wait_for "the database" db_task
  verify_rows
  wait_for "exactly one copy of the volume" has_one_copy
}

restart_machine() {
  power_off "$1"
  sleep "$duration"
  power_on "$1"
}

# Each fault may use $node and $duration. The first argument is the task that runs before it.

fault_link_drop() {
  machine_cut "$node"
  sleep "$duration"
  machine_plug "$node"
}

fault_reboot() {
  on "$node" system shutdown
  restart_machine "$node"
}

fault_power_cut() { restart_machine "$node"; }

fault_drain() {
  on 1 node update --availability drain "pi$node"
  sleep "$duration"
  on 1 node update --availability active "pi$node"
}

fault_bad_image() {
  update --image 127.0.0.1:1/typo
  wait_for "the update to pause" update_is paused
  [ "$(db_task)" = "$1" ] || die "an update with a missing image stopped the database"
  on 1 service rollback -d db
  wait_for "the rollback" update_is rollback_completed
}

fault_bad_command() {
  update --args 'postgres --no-such-option'
  wait_for "the update to pause" update_is paused
  on 1 service rollback -d db
  wait_for "the rollback" update_is rollback_completed
}

fault_start_first() {
  update --update-order start-first --rollback-order start-first --force
  wait_for "a new task" is_replaced "$1"
}

# The rollback interrupts the update at a random point.
fault_rollback() {
  update --env-add "ROUND=$round"
  sleep "0.${duration#*.}"
  on 1 service rollback -d db
  wait_for "the rollback" update_is rollback_completed
}

fault_scale_to_zero() {
  on 1 service scale -d db=0
  wait_for "the database to stop" is_stopped
  for n in "${nodes[@]}"; do on "$n" volume prune --all --force; done
  on 1 service scale -d db=1
}

fault_kill_daemon() {
  machine_kill "$node" "${swarm_pids[node]}"
  sleep "$duration"
  machine_start "$node"
}

fault_kill_shim() {
  local shim
  shim=$(pgrep -of "^[^ ]* shim .*$swarm_dir/.*/tasks/$1( |$)") || die "task $1 has no shim"
  kill -9 "$shim"
  wait_for "a new task" is_replaced "$1"
}

# Sets $source and $target. The target is $node, unless the database is there.
choose_target() {
  source=$(db_node) target=$node
  [ "$target" != "$source" ] || target=$((source % ${#nodes[@]} + 1))
}

# Starts a move, and returns at a random point of the first or of the final copy.
start_move() {
  choose_target
  on 1 volume move --detach data "pi$target"
  ((${duration%.*} == 0)) || wait_for "the first copy" move_is 'stopping|committed|published|completed'
  sleep "0.${duration#*.}"
  say "the move from pi$source to pi$target is $(last_move Phase)" >&2
}

assert_runs_on() {
  wait_for "the database" db_task
  [ "$(db_node)" = "$1" ] || die "the database is on pi$(db_node) instead of pi$1"
}

fault_move() {
  choose_target
  on "$node" volume move data "pi$target"
  assert_runs_on "$target"
}

fault_move_drain() {
  choose_target
  on 1 node update --availability drain --move-volumes --move-to "pi$target" "pi$source"
  assert_runs_on "$target"
  on 1 node update --availability active "pi$source"
}

fault_move_kill_source() {
  start_move
  restart_machine "$source"
}

fault_move_kill_target() {
  start_move
  restart_machine "$target"
}

fault_move_kill_leader() {
  local leader
  leader=$(api_of 1 /nodes | jq -r '.[] | select(.ManagerStatus.Leader) | .Description.Hostname')
  start_move
  restart_machine "${leader#pi}"
}

fault_move_link_cut() {
  start_move
  fault_link_drop
}

# The target's disk fills up between the two copies. A suspended server delays the second one.
fault_move_full_disk() {
  local server disk
  choose_target
  server=$(api_of 1 "/tasks/$1" | jq .Status.ContainerStatus.PID)
  disk=$swarm_dir/$target/data/volumes
  mount -t tmpfs -o size=1g tmpfs "$disk"
  kill -STOP "$server"
  on 1 volume move --detach data "pi$target"
  wait_for "the first copy" move_is stopping
  mount -o "remount,size=$(($(df -k --output=used "$disk" | tail -n 1) + 4))k" "$disk"
  head -c 1M /dev/urandom >"$swarm_dir/$source/data/volumes/data/_data/growth"
  kill -CONT "$server"
  wait_for "the move to fail" move_is failed
  [[ $(last_move Error) == *space* ]] || die "unexpected error: $(last_move Error)"
  [ "$(copies)" = "$source" ] || die "the failed move left a copy on pi$target"
  umount "$disk"
  rm "$swarm_dir/$source/data/volumes/data/_data/growth"
  assert_runs_on "$source"
}

start_nodes 3
swarm_init manager manager
load_postgres_image
deploy >/dev/null
verify
say "SEED=$seed, the database is on pi$(db_node)"

# The plan is drawn first, so that a seed always means the same faults.
RANDOM=$seed
plan=()
for round in $(seq "$rounds"); do
  # Two of three faults hit the database's node.
  node=db
  ((RANDOM % 2)) || node=$((RANDOM % ${#nodes[@]} + 1))
  plan[round]="${faults[RANDOM % ${#faults[@]}]} $node $((RANDOM % 4)).$((RANDOM % 10))"
done

for round in $(seq "$rounds"); do
  read -r fault node duration <<<"${plan[round]}"
  wait_for "the database" db_task
  [ "$node" != db ] || node=$(db_node)
  say "round $round at $SECONDS s: $fault (pi$node, $duration s)"
  "fault_$fault" "$(db_task)" >/dev/null
  verify
done
say "$(wc -l <"$swarm_dir/expected") rows acknowledged in $rounds rounds, none lost"
