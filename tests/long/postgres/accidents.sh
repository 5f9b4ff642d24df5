#!/usr/bin/env bash
# Deploys PostgreSQL from a Compose file on one manager and two workers, and takes it through a
# user's accidents: renames, lost volumes, old disk images, a restore and a manager that lags. After
# each, the database must have been initialised once, and must have every acknowledged row.
#   usage: sudo tests/long/postgres/accidents.sh
# SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/postgres.sh
isolate "$@"

# The volume that keeps the image's VOLUME, and the settings of the Compose file.
volume=shop_db_var-lib-postgresql-data_1
name=db mount=parent:/var/lib/postgresql constraint=node.hostname!=pi1 release=1
export SKEP_PASSPHRASE='correct horse'

print_diagnostics() {
  on 1 stack ps --no-trunc shop
  on 1 volume ls --cluster
  on 1 restore --status
}

deploy() {
  cat >"$swarm_dir/compose.yaml" <<COMPOSE
services:
  $name:
    image: postgres:local
    command: sh /server
    restart: always
    environment: {RELEASE: "$release"}
    volumes: ["$mount", "$shared:/shared"]
    networks: {back: {aliases: [db]}}
    ports: ["5432:5432"]
    deploy: {placement: {constraints: ["$constraint"]}}
    x-skep: {shared_binds: true}
networks: {back: {external: true}}
volumes: {parent: {}, data: {name: $volume}}
COMPOSE
  on 1 stack deploy --resolve-image never -c "$swarm_dir/compose.yaml" "$@" shop
}

# usage: deploy_is_refused TEXT_OF_THE_ERROR [FLAG…]
deploy_is_refused() {
  local error
  ! error=$(deploy "${@:2}" 2>&1) || die "the deploy was accepted: $error"
  [[ $error == *"$1"* ]] || die "unexpected error: $error"
}

db_tasks() { on 1 service ps "shop_$name" --no-trunc -f desired-state=running --format "$1"; }

db_node() { db_tasks '{{.Node}} {{.CurrentState}}' | sed -n 's/^pi\([0-9]\) Running.*/\1/p' | grep -m 1 .; }

other_worker() { echo $((5 - $(db_node))); }

waits_for() { on 1 service ps "shop_$name" --no-trunc --format '{{.Error}}' | grep -F "$1"; }

is_held() { on 1 restore --status | grep "shop_$name: "; }

runs_release() {
  api_of 1 /tasks | jq -e --arg name "RELEASE=$release" '[.[] | select(.Status.State == "running")
    | .Spec.ContainerSpec.Env // empty] == [[$name]]'
}

verify() {
  swarm_ready ${#nodes[@]}
  wait_for "release $release of the database" runs_release
  verify_rows
}

# usage: while_off NODE COMMAND…
while_off() {
  power_off "$1"
  "${@:2}"
  power_on "$1"
}

save_image() { rm -rf "$swarm_dir/image$1" && cp -a "$swarm_dir/$1/data" "$swarm_dir/image$1"; }

restore_image() { rm -rf "$swarm_dir/$1/data" && cp -a "$swarm_dir/image$1" "$swarm_dir/$1/data"; }

# Makes changes that a store from before them lacks. The command runs on node $1.
move_and_update() {
  on "$1" volume move "$volume" "pi$2"
  release=$((release + 1))
  on "$1" service update --no-resolve-image --env-add "RELEASE=$release" "shop_$name"
}

# The service keeps its newer task until the user deploys the current file.
verify_hold() {
  wait_for "the hold" is_held
  verify
  [[ $(on 1 info 2>&1) == *WARNING*held* ]] || die "info does not mention the hold"
  deploy
  ! is_held || die "the deploy did not end the hold"
}

accident_restart() {
  local node
  node=$(db_node)
  on 1 restart "shop_$name.1"
  verify
  while_off "$node" :
}

accident_update() {
  release=$((release + 1))
  deploy
}

accident_remove_stack() {
  on 1 stack rm shop
  deploy
}

accident_rename() {
  name=postgres
  deploy_is_refused "$volume" --prune
  name=db mount=data:$pgdata
  deploy --detach=false
  name=postgres
  deploy_is_refused --prune
  constraint=node.hostname==pi1 deploy_is_refused "$volume" --prune
  deploy --prune
}

accident_lost_volume() {
  local node directory
  node=$(db_node) directory=$swarm_dir/$node/data/volumes/$volume
  while_off "$node" mv "$directory" "$swarm_dir/unplugged"
  wait_for "the task to wait" waits_for "is no longer on pi$node"
  while_off "$node" mv "$swarm_dir/unplugged" "$directory"
}

# The worker comes back with the copy and the task that it had before a move.
accident_old_worker_image() {
  local node
  node=$(db_node)
  while_off "$node" save_image "$node"
  verify
  on 1 volume move "$volume" "pi$(other_worker)"
  verify
  while_off "$node" restore_image "$node"
  verify
  wait_for "the removal of the old copy" on 1 volume rm --node "pi$node" "$volume"
}

accident_old_manager_image() {
  while_off 1 save_image 1
  verify
  move_and_update 1 "$(other_worker)"
  verify
  while_off 1 restore_image 1
  verify_hold
}

# The node with the data returns after the other worker.
accident_restore() {
  local late old
  late=$(other_worker) old=$(api_of 1 /info | jq -r .Swarm.NodeID)
  on 1 backup "$swarm_dir/backup"
  move_and_update 1 "$late"
  verify
  power_off "$late"
  while_off 1 rm -rf "$swarm_dir/1/data"
  on 1 restore --detach --advertise-addr 10.9.1.1 "$swarm_dir/backup"
  on 1 node rm --force "$old"
  wait_for "the hold" is_held
  power_on "$late"
  verify_hold
}

have_new_leader() {
  [ "$(on 2 node ls --format '{{.Hostname}} {{.Status}}' | sort | xargs)" = "pi1 Down pi2 Ready pi3 Ready" ]
}

accident_lagging_manager() {
  local target
  target=$(other_worker)
  on 1 node promote pi2 pi3
  wait_for "three voters" has_three_voters
  power_off 1
  wait_for "a leader that both nodes have reached" have_new_leader
  move_and_update 2 "$target"
  power_off 2
  power_off 3
  power_on 1
  on 1 init --force-new-cluster
  power_on $((5 - target))
  wait_for "the hold" is_held
  power_on "$target"
  verify_hold
}

has_three_voters() {
  api_of 1 /nodes | jq -e 'map(select(.ManagerStatus.Reachability == "reachable")) | length == 3'
}

start_nodes 3
swarm_init worker worker
{
  load_postgres_image
  on 1 network create back
  deploy
  on 1 service create -d --no-resolve-image --network back --name client --stop-signal KILL \
    "${shared_mount[@]}" --constraint "node.hostname==pi$client_node" \
    postgres:local sh /client
} >/dev/null
ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
verify

for accident in restart update remove_stack rename lost_volume old_worker_image old_manager_image \
  restore lagging_manager; do
  say "at $SECONDS s: $accident"
  "accident_$accident" >/dev/null
  verify
done
say "$(wc -l <"$swarm_dir/expected") rows acknowledged, none lost"
