#!/usr/bin/env bash
# Measures the block writes of a service that fails 11 s after each start, under `compose up` with
# `restart: always` and under `service create`, on a sole manager and on a worker. Each node has its
# own ext4 file system, so the figures include the journal. The measurement covers two restarts at
# the longest backoff, which takes 11 minutes to reach.
#   usage: sudo tests/bench/crash_loop.sh [WARM_UP_SECONDS [SECONDS]]   (SKEP=path skips the build)
# shellcheck disable=SC2154 # swarm.sh sets the swarm_ variables.
set -euo pipefail
# shellcheck source=tests/long/lib/nodes.sh
. "$(dirname "$0")/../long/lib/nodes.sh"
. tests/long/lib/disks.sh
. tests/lib/node.sh
. tests/lib/budgets.sh
warm_up=${1:-660} seconds=${2:-624}
command='echo start; sleep 11; echo crash; exit 1'
roles=([1]="compose, sole manager" [2]="service, sole manager" [3]="compose, manager of the worker"
  [4]="compose, worker" [5]="service, manager of the worker" [6]="service, worker")

written_kib() {
  local device
  device=$(findmnt --noheadings --output SOURCE "$swarm_dir/$1/data")
  awk '{ print int($7 / 2) }' "/sys/block/${device##*/}/stat"
}

restarts() { api_of "$1" /metrics | awk '/restarts_total\{/ { sum += $2 } END { print sum + 0 }'; }

need_skep release
isolate "$@"
start_nodes 6
busybox_archive "$swarm_dir/busybox.tar" busybox:bench
for n in "${nodes[@]}"; do
  disk_create "$n" 1G -E lazy_itable_init=0,lazy_journal_init=0
  mount -o remount,noatime "$swarm_dir/$n/data"
  if [[ ${roles[n]} == *", worker" ]]; then
    on "$n" join --token "$(on $((n - 1)) join-token -q worker)" "10.9.1.$((n - 1))"
    on $((n - 1)) node update --availability pause "pi$((n - 1))"
  else
    on "$n" init --advertise-addr "10.9.1.$n"
  fi
  on "$n" image load -q -i "$swarm_dir/busybox.tar"
done >/dev/null
echo "services: {app: {image: 'busybox:bench', restart: always, command: [sh, -c, '$command']}}" \
  >"$swarm_dir/compose.yml"
for n in 1 3; do on "$n" compose -p bench -f "$swarm_dir/compose.yml" up -d; done >/dev/null
for n in 2 5; do on "$n" service create -q -d --name app busybox:bench sh -c "$command"; done >/dev/null

sleep "$warm_up"
for n in "${nodes[@]}"; do kib_before[n]=$(written_kib "$n") restarts_before[n]=$(restarts "$n"); done
sleep "$seconds"
for n in "${nodes[@]}"; do
  kib=$(($(written_kib "$n") - kib_before[n])) count=$(($(restarts "$n") - restarts_before[n]))
  [[ $count -gt 0 || ${roles[n]} == *"of the worker" ]] || die "${roles[n]}: the task was not restarted"
  echo "${roles[n]}: $kib KiB written and $count restarts in $seconds s"
  at_most "${roles[n]}, MB a day" 400 $((kib * 1024 * 86400 / seconds / 1000000))
done
enforce_budgets
