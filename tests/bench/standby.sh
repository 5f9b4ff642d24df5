#!/usr/bin/env bash
# Measures standby copies and moves of a PostgreSQL volume between two workers, each with its own ext4
# file system. Prints each figure with its peer and its target, and fails if a target is missed.
#   usage: sudo tests/bench/standby.sh     (SKEP=path skips the release build)
#   CASES='postgres files'   postgres has SIZE megabytes, large has ten times that, and files has a
#                            tenth and FILES small files. CASE:PART,… selects parts, as in files:idle,move:
#                              move    downtime of a move, against a restart
#                              load    pauses and transactions/s under pgbench, against no standby. The
#                                      database, pgbench and their node share one core, and the other nodes another
#                              round   a round with 1 MB changed, against rsync
#                              idle    disk writes while nothing changes, against no standby
#                            The added memory is the peak during the first copy and the last three parts.
#   SIZE=1000 FILES=100000
#   DURATION=180             seconds of each pgbench run; five times that for large
#   ROUNDS=3                 the run with a standby continues until this many rounds have finished
#   INTERVAL=60              seconds between rounds under pgbench, as by default
#   PAUSE=250ms              --max-pause under pgbench
#   LONG_PAUSE=20s           --max-pause of a second run, if rounds do not finish in the first
set -euo pipefail
shopt -s inherit_errexit
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/long/lib/disks.sh
need_skep release
. tests/long/lib/postgres.sh
. tests/long/lib/standby.sh
need_packages rsync:rsync
isolate "$@"
export LC_ALL=C PGUSER=postgres PATH=$postgres/bin:$PATH

helper=tests/bench/standby.py
interval=${INTERVAL:-60} rounds=${ROUNDS:-3}
read -ra cases <<<"${CASES:-postgres files}"
for name in "${cases[@]}"; do
  [[ $name, =~ ^(postgres|large|files)(,|:((move|load|round|idle),)+)$ ]] || die "unknown case $name"
done
misses=() background=()

stop_background() {
  [ ${#background[@]} != 0 ] || return 0
  kill "${background[@]}" 2>/dev/null || :
  wait "${background[@]}" || :
  background=()
}

stop_cluster() {
  set +e
  stop_background
  stop_nodes
  set -e
}

print_diagnostics() { on 1 volume standby ls; }

# Runs skep on the manager, with enough time for a large copy. Prints its output only if it fails.
run() {
  local output
  output=$(SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock timeout 1800 "$SKEP" "$@" 2>&1) || die "skep $*: $output"
}

p99() { percentiles | cut -d' ' -f2; }
has_part() { [[ $parts == *$1* ]]; }
volume_dir() { echo "$swarm_dir/$holder/data/volumes/data/_data"; }
disk_of() { findmnt -no SOURCE "$swarm_dir/$1/data"; }
sync_disks() { sync -f "$swarm_dir"/[23]/data; }
sql() { psql -XqAt -c "$1"; }
sent_bytes() { awk '$1 == "eth0:" { print $10 }' "/proc/${swarm_pids[holder]}/net/dev"; }
written_kib() { awk '{ printf "%.0f\n", $7 / 2 }' "/sys/block/$(basename "$(disk_of "$1")")/stat"; }

# usage: report WHAT VALUE COMPARISON TARGET PEER
report() {
  local verdict=ok
  [[ $2 =~ ^-?[0-9.]+$ ]] || die "no figure for $1"
  awk "BEGIN { exit !($2 $3 $4) }" || { verdict=MISS && misses+=("$name: $1"); }
  printf '  %-4s %-46s %8s  target %s %-8s %s\n' "$verdict" "$@"
}

start_cluster() {
  local n create=(service create --no-resolve-image --constraint node.role==worker --mount "src=data,dst=$pgdata")
  holder=2 standby=3
  start_nodes 3
  for n in 2 3; do
    disk_create "$n" "$((4 * size + files / 50 + 8000))M" -N $((3 * files + 50000))
    losetup --direct-io=on "$(disk_of "$n")"
  done
  swarm_init worker worker
  load_postgres_image
  export PGHOST=$shared
  run node update --availability pause "pi$standby"
  run "${create[@]}" -d --name db "${shared_mount[@]}" postgres:local \
    sh /server -k /shared -c shared_buffers=128MB
  wait_for PostgreSQL sql ''
  run "${create[@]}" -d --name idle --replicas 0 --stop-signal KILL postgres:local sleep 1000000
  run node update --availability active "pi$standby"
  # One unit of pgbench's scale takes 15.7 MB.
  pgbench -iq -s $(((size * 10 + 156) / 157)) 2>"$swarm_dir/pgbench" || die "$(cat "$swarm_dir/pgbench")"
  python3 "$helper" create "$(volume_dir)/files" "$files"
  sql CHECKPOINT
  sync_disks
  echo "$name: $(du -sB MB "$(volume_dir)" | cut -f1) in $(find "$(volume_dir)" -type f | wc -l) files"
}

server_start() { sql 'SELECT pg_postmaster_start_time()'; }

has_restarted() { local start && start=$(server_start) && [ "$start" != "$1" ]; }

# Runs a skep command that restarts the server. Sets $downtime to the longest time between two commits.
measure_downtime() {
  local start
  start=$(server_start)
  : >"$shared/acknowledged"
  while sleep 0.02; do
    if sql 'INSERT INTO tokens DEFAULT VALUES' 2>/dev/null; then now_ms; fi
  done >>"$shared/acknowledged" &
  background+=($!)
  wait_for "a commit" has_grown 0
  run "$@"
  wait_for "the new server" has_restarted "$start"
  wait_for "a commit" has_grown "$(wc -l <"$shared/acknowledged")"
  stop_background
  downtime=$(awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { print max }' "$shared/acknowledged")
}

bench_move() {
  local restart n
  measure_downtime service update --no-resolve-image --force --update-monitor 1s db
  restart=$downtime
  measure_downtime volume move data "pi$standby"
  holder=3 standby=2
  [ -e "$(volume_dir)/postmaster.pid" ] || die "the server does not run on pi$holder"
  report "downtime of a move, ms" "$downtime" '<=' $((restart + 1000)) "a restart: $restart"
  # Memory that the move has left in a daemon would hide what a standby adds.
  for n in "${nodes[@]}"; do
    kill "${swarm_pids[n]}"
    wait "${swarm_pids[n]}"
    machine_start "$n"
  done
  swarm_ready 3
}

# usage: pin CORES PID
pin() { taskset --all-tasks --cpu-list --pid "$1" "$2" >/dev/null; }

start_load() {
  local server pid n
  server=$(api_of 1 /tasks | jq -e '.[] | select(.Status.State == "running") | .Status.ContainerStatus.PID')
  sql CHECKPOINT
  sync_disks
  # A session's process may have ended since the listing.
  for pid in "$server" $(descendants "$server"); do pin 0 "$pid" 2>/dev/null || [ ! -e "/proc/$pid" ]; done
  for n in "${nodes[@]}"; do pin $((n != holder)) "${swarm_pids[n]}"; done
  pin 1 $$
  taskset --cpu-list 0 pgbench -n -c 4 -T 86400 -P 1 >"$swarm_dir/pgbench" 2>&1 &
  background+=($!)
  python3 "$helper" stalls "$server" "$interval" >"$swarm_dir/stalls" &
  background+=($!)
  wait_for pgbench grep -q ^progress "$swarm_dir/pgbench"
}

# Sets $tps and $stall.
stop_load() {
  local pid
  ! grep error "$swarm_dir/pgbench" >&2 || die "pgbench failed"
  stop_background
  for pid in $$ "${swarm_pids[@]}"; do pin "0-$(($(nproc --all) - 1))" "$pid"; done
  # After a long pause, one line covers several seconds.
  tps=$(awk '/^progress/ { sum += $4 * ($2 - time); time = $2 } END { printf "%.0f", sum / time }' "$swarm_dir/pgbench")
  stall=$(p99 <"$swarm_dir/stalls")
}

measure_load_without_standby() {
  start_load
  sleep "$duration"
  stop_load
  peer_tps=$tps peer_stall=$stall
}

# Runs pgbench for $duration, and then until $rounds rounds have finished. Sets $pauses.
#   usage: measure_load MAX_PAUSE TIMEOUT_IN_SECONDS
measure_load() {
  local start number problem
  pauses=()
  start_load
  read_status
  start=$SECONDS number=$(field Number)
  run volume standby add --interval "${interval}s" --max-pause "$1" data
  while ((SECONDS - start < (${#pauses[@]} < rounds ? $2 : duration))); do
    sleep 0.5
    if ! status_is Number "$number"; then
      number=$(field Number)
      pauses+=($(($(field Pause) / 1000000)))
    fi
    [ "$(field CanCopy)" = true ] || break
  done
  stop_load
  problem=$(jq -r '.[0].Problem // empty' <<<"$status")
  report "finished rounds (limit $1)" ${#pauses[@]} '>=' "$rounds" "method $(field Method), in $((SECONDS - start)) s, interval $interval s${problem:+: $problem}"
  [ -z "$problem" ] || misses+=("$name: rounds keep failing (limit $1)")
  if [ ${#pauses[@]} = 0 ]; then
    echo "       Without a finished round: p99 pause $stall ms, $tps transactions/s; no standby: $peer_stall ms, $peer_tps"
    return
  fi
  report "p99 pause (limit $1), ms" "$stall" '<=' 250 "no standby: $peer_stall; skep reports: ${pauses[*]:-none}"
  report "transactions/s (limit $1), ratio" "$(calculate "$tps / $peer_tps")" '>=' 0.9 "$tps; no standby: $peer_tps"
}

bench_load() {
  local short=${PAUSE:-250ms} long=${LONG_PAUSE:-20s}
  measure_load "$short" $((duration + 3 * rounds * interval))
  if [ ${#pauses[@]} -lt 2 ] || [ "$(field CanCopy)" != true ]; then
    echo "  Rounds under pgbench do not finish with --max-pause $short. Measuring again with $long."
    run_round --max-pause "$long"
    measure_load "$long" $((6 * duration))
  fi
}

# Replaces the server with a task that mounts the volume and writes nothing.
stop_server() {
  sql CHECKPOINT
  run service scale idle=1 db=0
  wait_for "the server to stop" test ! -e "$(volume_dir)/postmaster.pid"
}

wait_for_rounds() {
  local last deadline=$((SECONDS + 600))
  last=$(($(field Number) + $1))
  until read_status && (($(field Number) >= last)); do
    [ $SECONDS -lt $deadline ] || die "timed out waiting for a round"
    sleep 0.2
  done
}

# Waits until the copy has caught up. Rounds then continue each second.
settle() {
  run volume standby add --interval 1s data
  read_status
  wait_for_rounds 2
}

# Any change of the settings starts a round, and the long interval prevents another one.
run_round() {
  read_status
  run volume standby add --interval "$((3600 + $(field Number)))s" "$@" data
  wait_for_rounds 1
}

run_rsync() { nsenter "--net=/run/netns/$swarm_ns$holder" rsync "$@" "rsync://10.9.1.$standby/copy"; }

# The random blocks destroy the database, so no later part may use it.
bench_round() {
  local changed=base copy=$swarm_dir/$standby/data/rsync before start file
  local times=() sizes=() peer_times=() peer_sizes=()
  [ "$files" = 0 ] || changed=files
  run_round
  cp -a "$(volume_dir)" "$copy"
  printf '[copy]\npath = %s\nread only = no\nuid = 0\ngid = 0\nnumeric ids = yes\n' "$copy" |
    cat <(echo 'reverse lookup = no') - >"$swarm_dir/rsyncd.conf"
  nsenter "--net=/run/netns/$swarm_ns$standby" rsync --daemon --no-detach --address "10.9.1.$standby" \
    --config "$swarm_dir/rsyncd.conf" --log-file "$swarm_dir/rsyncd.log" </dev/null &
  background+=($!)
  wait_for "the rsync daemon" run_rsync --list-only
  for _ in 1 2 3; do
    # rsync compares whole seconds of the mtime.
    sleep 1
    python3 "$helper" change "$(volume_dir)/$changed" | sort -u >"$swarm_dir/changed"
    sync_disks
    before=$(sent_bytes)
    run_round
    times+=($(($(field Duration) / 1000000))) sizes+=($((($(sent_bytes) - before) / 1000)))
    before=$(sent_bytes) start=$(now_ms)
    run_rsync -a --inplace "$(volume_dir)/"
    peer_times+=($(($(now_ms) - start))) peer_sizes+=($((($(sent_bytes) - before) / 1000)))
  done
  stop_background
  while read -r file; do
    cmp "$(volume_dir)/$changed/$file" "$copy/$changed/$file"
    cmp "$(volume_dir)/$changed/$file" "$swarm_dir/$standby"/data/volumes/_standby/*/data/*/_data/"$changed/$file"
  done <"$swarm_dir/changed"
  report "round with 1 MB changed, ms" "$(median "${times[@]}")" '<=' \
    "$(calculate "$(median "${peer_times[@]}") / 2")" "of ${times[*]}; rsync: ${peer_times[*]}"
  report "sent on the link in that round, kB" "$(median "${sizes[@]}")" '<=' 2000 "rsync: $(median "${peer_sizes[@]}")"
}

# Prints the KiB that the holder's and the standby's disks receive during a command.
measure_writes() {
  local on_holder on_standby
  sync_disks
  on_holder=$(written_kib "$holder") on_standby=$(written_kib "$standby")
  "$@"
  sync_disks
  echo $(($(written_kib "$holder") - on_holder)) $(($(written_kib "$standby") - on_standby))
}

wait_for_three_rounds() { read_status && wait_for_rounds 3; }

# The peer needs the standby to be removed, so this part is the last.
bench_idle() {
  local writes peer
  writes=$(measure_writes wait_for_three_rounds)
  run volume standby rm --force data
  sleep 1
  peer=$(measure_writes sleep 3)
  report "writes in three idle rounds, holder, KiB" "${writes% *}" '<=' 0 "no standby: ${peer% *}"
  report "writes in three idle rounds, standby, KiB" "${writes#* }" '<=' 0 "no standby: ${peer#* }"
}

bench_standby() {
  local n start resident=() roles=([1]=manager [holder]=holder [standby]=standby)
  if has_part load; then measure_load_without_standby; fi
  for n in "${nodes[@]}"; do
    # Resets the peak of the resident set.
    echo 5 >"/proc/${swarm_pids[n]}/clear_refs"
    resident[n]=$(memory_kib "$n" VmRSS)
  done
  sql CHECKPOINT
  start=$SECONDS
  run volume standby add --node "pi$standby" --interval 1h --max-pause 20s data
  echo "  The first copy took $((SECONDS - start)) s."
  if has_part load; then bench_load; fi
  if has_part round || has_part idle; then stop_server; fi
  for part in round idle; do
    has_part "$part" || continue
    settle
    "bench_$part"
  done
  for n in "${nodes[@]}"; do
    report "added memory, ${roles[n]}, MiB" "$(calculate "($(memory_kib "$n" VmHWM) - ${resident[n]}) / 1024")" \
      '<=' 16 "resident with no standby: $(calculate "${resident[n]} / 1024")"
  done
}

for name in "${cases[@]}"; do
  parts=move,load,round,idle size=${SIZE:-1000} files=0 duration=${DURATION:-180}
  [[ $name != *:* ]] || parts=${name#*:} name=${name%:*}
  case $name in
    large) size=$((size * 10)) duration=$((duration * 5)) ;;
    files) size=$(((size + 9) / 10)) files=${FILES:-100000} ;;
  esac
  start_cluster
  if has_part move; then bench_move; fi
  [ "$parts" = move ] || bench_standby
  stop_cluster
done
echo "The benchmark took $SECONDS s."
[ ${#misses[@]} = 0 ] || die "missed targets: $(printf '%s; ' "${misses[@]}")"
