#!/usr/bin/env bash
# Measures the commands for a whole Compose project on two nodes, with default settings. Fails if a
# figure misses its budget.
#   usage: sudo tests/bench/project.sh [CASE…]     (SKEP=path skips the release build)
#   backup:MB   `compose backup` of a running service's bind with that many megabytes, against `tar` and
#               `sync`. The time is the median of three runs, or one run from 5,000 MB. The added memory
#               is the growth of the peaks of the command and both daemons.
#   away:MB     the same while the data is on the other node
#   library     `compose standby add` for PostgreSQL under pgbench, beside FILES (200,000) quiet files.
#               The standby must stay Current for DURATION (600) seconds.
set -euo pipefail
shopt -s inherit_errexit
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
need_skep release
. tests/long/lib/postgres.sh
. tests/long/lib/standby.sh
need_packages /usr/bin/time:time python3:python3
isolate "$@"
export LC_ALL=C PGUSER=postgres PATH=$postgres/bin:$PATH

[ $# != 0 ] || set -- backup:1000 away:1000 backup:10000 library
misses=()

print_diagnostics() { on 1 volume standby ls; }

# usage: report WHAT VALUE BUDGET DETAIL
report() {
  local verdict=ok
  [[ $2 =~ ^-?[0-9.]+$ ]] || die "no figure for $1"
  awk "BEGIN { exit !($2 <= $3) }" || { verdict=MISS && misses+=("$case: $1"); }
  printf '  %-4s %-34s %8s  budget %-4s %s\n' "$verdict" "$@"
}

# Runs skep on the manager, and writes its peak memory in KiB to $swarm_dir/peak.
run() {
  local output
  output=$(cd "$folder" && SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock \
    timeout 1800 /usr/bin/time -f %M -o "$swarm_dir/peak" "$SKEP" "$@" 2>&1) || die "skep $*: $output"
}

# Prints the milliseconds that a command takes.
measure() {
  local start
  sync
  start=$(now_ms)
  "$@"
  echo $(($(now_ms) - start))
}

tar_and_sync() { tar -C "$1" -cf "$swarm_dir/peer.tar" . && sync "$swarm_dir/peer.tar"; }

# usage: bench_backup backup|away MEGABYTES
bench_backup() {
  local n data=$folder/data times=() peer_times=() resident=() idle command=0 daemons=0
  # Both nodes see the same files, so data that is away must be a volume.
  local mount=./data:/data node=pi1
  [ "$1" = backup ] || mount=data:/data node=pi2 data=$swarm_dir/2/data/volumes/app_data/_data
  cat >"$folder/compose.yaml" <<YAML
volumes: {data: }
services:
  app:
    image: postgres:local
    command: sleep 1000000
    stop_signal: KILL
    volumes: ["$mount"]
    deploy: {placement: {constraints: [node.hostname==$node]}}
YAML
  run compose up -d
  head -c "${2}MB" /dev/urandom | split -b 4MB -a 4 - "$data/"
  run compose ps
  idle=$(<"$swarm_dir/peak")
  for n in "${nodes[@]}"; do
    # Resets the peak of the resident set.
    echo 5 >"/proc/${swarm_pids[n]}/clear_refs"
    resident[n]=$(memory_kib "$n" VmRSS)
  done
  for _ in $(seq $(($2 < 5000 ? 3 : 1))); do
    peer_times+=("$(measure tar_and_sync "$data")")
    rm -rf "$swarm_dir/peer.tar" "$swarm_dir/backup"
    times+=("$(measure run compose backup "$swarm_dir/backup")")
    n=$(($(<"$swarm_dir/peak") - idle))
    command=$((n > command ? n : command))
  done
  (($(du -sB MB "$swarm_dir/backup" | tr -dc '0-9\t' | cut -f1) >= $2)) || die "the backup is smaller than the data"
  for n in "${nodes[@]}"; do daemons=$((daemons + $(memory_kib "$n" VmHWM) - resident[n])); done
  report "time, relative to tar and sync" "$(calculate "$(median "${times[@]}") / $(median "${peer_times[@]}")")" 3 \
    "ms: ${times[*]}; tar: ${peer_times[*]}"
  report "added memory, MiB" "$(calculate "($command + $daemons) / 1024")" 16 "KiB: command $command, daemons $daemons"
}

bench_library() {
  local start number load behind=0 paused=0 pauses=() duration=${DURATION:-600}
  export PGHOST=$shared
  cat >"$folder/compose.yaml" <<YAML
volumes: {db: , photos: }
services:
  db:
    image: postgres:local
    command: sh /server -k /shared
    volumes: ["db:$pgdata", "$shared:/shared"]
  server:
    image: postgres:local
    command: sleep 1000000
    stop_signal: KILL
    volumes: ["photos:/photos"]
YAML
  run node update --availability pause pi2
  run compose up -d
  run node update --availability active pi2
  wait_for PostgreSQL psql -Xqc ''
  pgbench -iq -s 7 2>"$swarm_dir/pgbench" || die "$(cat "$swarm_dir/pgbench")"
  python3 tests/bench/standby.py create "$swarm_dir/1/data/volumes/app_photos/_data/library" "${FILES:-200000}"
  pgbench -n -c 4 -T 86400 >"$swarm_dir/pgbench" 2>&1 &
  load=$!
  start=$SECONDS
  run compose standby add --exclude "$shared"
  echo "  The first copy took $((SECONDS - start)) s."
  read_status
  start=$SECONDS number=$(field Number)
  while ((SECONDS - start < duration)); do
    sleep 1
    status_is State current || behind=$((behind + 1))
    [ "$(field Number)" != "$number" ] || continue
    number=$(field Number)
    pauses+=($(($(field Pause) / 1000000)))
    paused=$((paused + pauses[-1]))
  done
  kill "$load" || die "pgbench has ended: $(cat "$swarm_dir/pgbench")"
  [ ${#pauses[@]} != 0 ] || die "no round has finished"
  report "samples that were not Current" "$behind" 0 "one each second"
  report "time paused, %" "$(calculate "$paused / $duration / 10")" 5 "ms: ${pauses[*]}"
}

for case in "$@"; do
  [[ $case =~ ^((backup|away):[0-9]+|library)$ ]] || die "unknown case $case"
  echo "$case:"
  start_nodes 2
  swarm_init worker
  load_postgres_image
  folder=$swarm_dir/app
  mkdir "$folder"
  if [ "$case" = library ]; then bench_library; else bench_backup "${case%:*}" "${case#*:}"; fi
  stop_nodes
done
[ ${#misses[@]} = 0 ] || die "missed budgets: $(printf '%s; ' "${misses[@]}")"
