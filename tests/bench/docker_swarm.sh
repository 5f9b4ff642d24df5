#!/usr/bin/env bash
# Takes skep and Docker Swarm through the same steps, and prints their memory and failover times.
#   usage: sudo tests/bench/docker_swarm.sh      ROUNDS=7   SKEP=path skips the static build
#
# Each system gets three managers and a worker, with default settings, and Docker's CLI drives both.
# The engine is that of Debian testing. Each node has its own copy of the programs, which it reads from
# the disk, as after a boot. Its memory is the PSS of all processes of those programs, so it leaves
# out the containers.
#
# A power cut removes a node's link and kills its processes. The worker's ends when its replicas run
# elsewhere, and the leader's when another manager has accepted a change.
set -euo pipefail
shopt -s inherit_errexit
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/long/lib/engine.sh
need_packages iptables:iptables
need_current_engine
if [ -z "${SKEP:-}" ]; then
  cross/build.sh "$(uname -m)"
  SKEP=$(echo "$top"/dist/skep-*-"$(uname -m)")
fi
export SKEP
isolate "$@"

rounds=${ROUNDS:-7} worker=4 docker_programs=$engine_programs
measurements=()
declare -A medians

# Both systems listen on the socket that api_of and swarm_ready use.
cli() { timeout 120 "$docker_programs/bin/docker" -H "unix://$swarm_dir/$1/exec/skep.sock" "${@:2}"; }

run_daemon() { exec_on "$1" "$swarm_dir/$1/programs/skep" "${@:2}"; }

skep_install() { cp "$SKEP" "$1/skep"; }
skep_on() { power_on "$1"; }
skep_off() { power_off "$1"; }

docker_install() { cp -a "$docker_programs"/{bin,sbin} "$1"; }
docker_off() { engine_power_off "$1"; }

docker_on() {
  mkdir -p "$swarm_dir/$1/exec"
  engine_programs=$swarm_dir/$1/programs engine_power_on "$1" "$swarm_dir/$1" \
    -H "unix://$swarm_dir/$1/exec/skep.sock" >>"$swarm_dir/$1/log" 2>&1
  wait_for "the engine of node $1" cli "$1" version
}

# usage: record MEASUREMENT SAMPLE…
record() {
  [ "$system" = docker ] || measurements+=("$1")
  medians[$system $1]=$(median "${@:2}")
  echo "$system: $1: ${*:2}"
}

# Prints the MiB of a node's programs.
memory_of() {
  find /proc/[0-9]*/exe -lname "$swarm_dir/$1/programs/*" -printf '%h/smaps_rollup\n' 2>/dev/null |
    xargs cat | awk '$1 == "Pss:" { kib += $2 } END { printf "%.1f\n", kib / 1024 }'
}

# Prints the running tasks that the cluster wants.
running_tasks() { api_of 1 /tasks | jq 'map(select(.Status.State == "running" and .DesiredState == "running"))'; }

# usage: runs COUNT JQ_CONDITION
runs() { running_tasks | jq -e "map(select($2)) | length == $1"; }

create_service() {
  cli 1 service create --quiet --detach --no-resolve-image --stop-signal KILL "$@" busybox:local sleep 1000000 >/dev/null
}

remove_service() {
  cli 1 service rm "$1" >/dev/null
  wait_for "the tasks of $1 to end" runs 0 true
}

form_cluster() {
  local n role
  for n in 1 2 3 4; do
    mkdir -p "$swarm_dir/$n/programs"
    "${system}_install" "$swarm_dir/$n/programs"
    sync -f "$swarm_dir"
    find "$swarm_dir/$n/programs" -type f -exec dd if={} iflag=nocache count=0 status=none ';'
    "${system}_on" "$n"
    cli "$n" image load --quiet --input "$swarm_dir/busybox.tar" >/dev/null
  done
  cli 1 swarm init --advertise-addr 10.9.1.1 >/dev/null
  for n in 2 3 4; do
    role=manager
    [ "$n" != $worker ] || role=worker
    cli "$n" swarm join --token "$(cli 1 swarm join-token --quiet $role)" 10.9.1.1:2377 >/dev/null
  done
  swarm_ready 4
  worker_id=$(api_of $worker /info | jq -r .Swarm.NodeID)
}

# Go returns free memory to the kernel after a collection, which it forces every two minutes.
measure_memory() {
  sleep 150
  record "Idle leader without tasks, MiB" "$(memory_of "$(leader_machine)")"
  record "Idle worker without tasks, MiB" "$(memory_of $worker)"
  create_service --name ten --replicas 10 --constraint "node.id==$worker_id"
  wait_for "ten tasks" runs 10 true
  sleep 150
  record "Idle worker with ten containers, MiB" "$(memory_of $worker)"
  remove_service ten
}

measure_loss_of_worker() {
  local samples=() cut_at started
  for _ in $(seq "$rounds"); do
    create_service --name web --replicas 8
    wait_for "eight tasks" runs 8 true
    runs 2 ".NodeID == \"$worker_id\"" >/dev/null || die "the worker does not have two of the eight replicas"
    cut_at=$(now_ms)
    "${system}_off" $worker
    wait_for "the replacements" runs 8 ".NodeID != \"$worker_id\""
    started=$(running_tasks | jq -r 'map(.Status.Timestamp) | max')
    samples+=($(($(date -d "$started" +%s%3N) - cut_at)))
    remove_service web
    "${system}_on" $worker
    swarm_ready 4
  done
  record "Worker loses power, until its replicas run elsewhere, ms" "${samples[@]}"
}

measure_loss_of_leader() {
  local samples=() round victim cut_at n
  create_service --name web --replicas 0
  for round in $(seq "$rounds"); do
    victim=$(leader_machine) cut_at=$(now_ms)
    "${system}_off" "$victim"
    # A request that went to the dead leader can hang for longer than the election takes.
    POLL_SECONDS=0 wait_for "a change" timeout 2 "$docker_programs/bin/docker" \
      -H "unix://$swarm_dir/$((victim % 3 + 1))/exec/skep.sock" \
      service update --quiet --detach --no-resolve-image --label-add "round=$round" web
    samples+=($(($(now_ms) - cut_at)))
    "${system}_on" "$victim"
    for n in 1 2 3; do swarm_ready 4 "$n"; done
    sleep 5
  done
  record "Leader loses power, until a change is accepted, ms" "${samples[@]}"
}

"$docker_programs/sbin/dockerd" --version
"$SKEP" --version
for system in skep docker; do
  start_nodes 0
  busybox_archive "$swarm_dir/busybox.tar" busybox:local
  form_cluster
  measure_memory
  measure_loss_of_worker
  measure_loss_of_leader
  for n in 4 3 2 1; do
    cli "$n" swarm leave --force >/dev/null
    "${system}_off" "$n"
  done
  stop_nodes
done

printf '\n%-58s %8s %8s %6s\n' Median skep Docker Ratio
for name in "${measurements[@]}"; do
  awk -v name="$name" -v skep="${medians[skep $name]}" -v docker="${medians[docker $name]}" \
    'BEGIN { printf "%-58s %8s %8s %6.2f\n", name, skep, docker, skep / docker }'
done
