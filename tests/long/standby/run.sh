#!/usr/bin/env bash
# Fails PostgreSQL and two SQLite databases (WAL and rollback journal) over between two workers, by
# cutting the power while all three are written. They form one group of three volumes, of which one
# holds PostgreSQL's WAL. After each failover:
# - each database passes its own integrity check;
# - it has every row that was acknowledged before the instant that the copy's age names, which is
#   no earlier than the start of the last finished round;
# - all three databases show the same instant, and the rows of earlier failovers are unchanged;
# - the old node writes nothing when it returns.
#   usage: sudo tests/long/standby/run.sh
# COUNT (default 100) and SEED select the faults. FAULTS limits their kinds. The last AUTOMATIC
# failovers (default 15 %) use --failover-after instead of `volume promote`. SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/disks.sh
. tests/long/lib/postgres.sh
. tests/long/lib/standby.sh
need_packages sqlite3:sqlite3
isolate "$@"
export LC_ALL=C

count=${COUNT:-100}
automatic=${AUTOMATIC:-$((count * 15 / 100))}
seed=${SEED:-$RANDOM}
read -ra faults <<<"${FAULTS:-holder holder holder holder_in_round both_in_round \
  standby_in_round standby_in_promotion}"
databases=(postgres sqlite-wal sqlite-delete)
volumes=(data sqlite wal)
holder=2 standby=3
# Times are hundredths of a second since boot, which containers can read too.
cut_at=0
cache_losses=0 round_cuts=0 promotion_cuts=0 late_cuts=0

print_diagnostics() {
  on 1 volume standby ls
  on 1 service ps --no-trunc db writers
  on 1 service logs --tail 5 db
  on 1 service logs --tail 5 writers
  say "FAILED with SEED=$seed"
}

now() { local time && read -r time _ </proc/uptime && echo "${time/./}"; }

# Starts no process, so that it is accurate on a busy machine.
exec {never_readable}<> <(:)
sleep_ms() {
  local seconds
  printf -v seconds %d.%03d $(($1 / 1000)) $(($1 % 1000))
  read -rt "$seconds" -u "$never_readable" || :
}

sql() { timeout 60 "$postgres/bin/psql" -h "$shared" -U postgres -XqAt -v ON_ERROR_STOP=1 "$@"; }

sqlite() {
  sqlite3 -readonly -cmd '.timeout 30000' "$swarm_dir/$holder/data/volumes/sqlite/_data/$1" "$2"
}

query() { if [ "$1" = postgres ]; then sql -c "$2"; else sqlite "$@"; fi; }

# A row's ID is the time at which its transaction began. Each transaction also changes an old row
# and its index entry. After the commit, the writer appends "ID TIME NODE" to /shared/DATABASE.acks.
build_image() {
  local root=$swarm_dir/image
  install -d -m 755 "$root"
  install -d -o 999 -g 999 "$root"/{wal,sqlite}
  cat >"$root/writers" <<'SCRIPT'
transactions() {
  echo "$2; CREATE TABLE IF NOT EXISTS entries (id bigint PRIMARY KEY, changed bigint, padding text);
    CREATE INDEX IF NOT EXISTS by_change ON entries (changed);"
  while read -r time _ </proc/uptime; do
    id=${time/./}
    echo "BEGIN; INSERT INTO entries VALUES ($id, $id, '$padding');
      UPDATE entries SET changed = $id WHERE id = (SELECT id FROM entries ORDER BY changed LIMIT 1);
      COMMIT; SELECT $id;"
    while read -r reply || return; [ "$reply" != "$id" ]; do :; done
    read -r time _ </proc/uptime
    echo "$id ${time/./} $NODE" >>"/shared/$1.acks"
    [ $((id % 30)) != 0 ] || echo "$3;"
    sleep 0.1
  done
}
# usage: write DATABASE SETUP_SQL CHECKPOINT_SQL CLIENT_COMMAND
write() {
  busybox mkfifo "/dev/shm/$1"
  while :; do
    transactions "$@" <"/dev/shm/$1" | $4 >"/dev/shm/$1"
    sleep 0.3
  done
}
padding=$(printf %0200d 0)
write postgres 'SET client_min_messages = error' CHECKPOINT 'psql -h /shared -qAt -v ON_ERROR_STOP=1' &
for mode in wal delete; do
  write "sqlite-$mode" "PRAGMA busy_timeout = 30000; PRAGMA journal_mode = $mode" \
    'PRAGMA wal_checkpoint' "sqlite3 -bail /sqlite/sqlite-$mode" &
done
wait
SCRIPT
  extra_programs=(/usr/bin/sqlite3 "$postgres/lib/amcheck.so")
  load_postgres_image
}

# The services share volumes, which puts all volumes into one group.
deploy() {
  # A failover would wait for a grace period that is longer than half of its delay.
  local create=(service create -d --no-resolve-image --restart-delay 100ms --constraint node.role==worker
    --stop-grace-period 5s
    "${shared_mount[@]}" --mount 'src=wal,dst=/wal'
    --mount "src=data,dst=$pgdata")
  on 1 node update --availability pause "pi$standby"
  on 1 "${create[@]}" --name db \
    -e 'POSTGRES_INITDB_ARGS=--waldir /wal/pg --wal-segsize 1 --data-checksums' postgres:local \
    sh /server -k /shared -c min_wal_size=2MB -c max_wal_size=2MB -c recovery_init_sync_method=syncfs
  wait_for "PostgreSQL" sql -c 'CREATE EXTENSION amcheck'
  # Each failover is followed by a full copy, and the templates are two thirds of the data.
  sql -c 'UPDATE pg_database SET datistemplate = false' -c 'DROP DATABASE template0' -c 'DROP DATABASE template1'
  on 1 "${create[@]}" --name writers --mount src=sqlite,dst=/sqlite -e 'NODE={{.Node.Hostname}}' \
    --stop-signal KILL postgres:local sh /writers
  wait_for "the writers" are_writing
  on 1 node update --availability active "pi$standby"
  on 1 volume standby add --node "pi$standby" --interval 1s --max-pause 5s --history-size 16MiB data
  read_status
  [ "$(jq -r '.[0].Data | join(" ")' <<<"$status")" = "${volumes[*]}" ] || die "unexpected group: $status"
}

are_writing() {
  local database
  for database in "${databases[@]}"; do [ -s "$shared/$database.acks" ] || return; done
}

running_tasks() { api_of 1 /tasks | jq -c '[.[] | select(.Status.State == "running") | .ID]'; }

are_replaced() { running_tasks | jq -e --argjson old "$1" '. - $old | length == 2'; }

enable_automatic_failover() {
  local old
  old=$(running_tasks)
  on 1 volume standby add --failover-after 10s data
  wait_for "the services to restart" are_replaced "$old"
  wait_for "PostgreSQL" sql -c ''
}

# Sets $copied_at. The copy must have every row that was acknowledged before that time.
read_copied_at() {
  local asked_at
  asked_at=$(now)
  read_status
  [ "$(field Number)" != 0 ] && copied_at=$((asked_at - $(field Age) / 10000000 - 1))
}

has_copied() { read_copied_at && [ "$(field State)" = current ] && ((copied_at > $1)); }

wait_for_round() { wait_for "a round" has_copied "$(now)"; }

# The daemon is suspended first, so that it cannot react to the loss of its link or disk.
cut_power() {
  kill -STOP "${swarm_pids[$1]}"
  machine_cut "$1"
  if [ "$cache" = lost ]; then
    disk_shut_down "$1"
    cache_losses=$((cache_losses + 1))
  fi
  power_off "$1" 2>>"$swarm_dir/$1/log"
}

verify_cache_loss() {
  local root=$swarm_dir/$standby/data cache=lost cache_losses=0
  echo synced >"$root/probe"
  sync "$root/probe" "$root"
  echo cached 1<>"$root/probe"
  cut_power "$standby"
  disk_boot "$standby"
  [ "$(cat "$root/probe")" = synced ] || die "a power cut did not lose exactly the unsynced write"
  rm "$root/probe"
}

# Like wait_for, for a state that lasts only milliseconds.
poll_for() {
  local deadline=$((SECONDS + 60))
  until "${@:2}"; do
    [ $SECONDS -lt $deadline ] || die "timed out waiting for $1"
    sleep_ms 2
  done
}

# A round writes the newest undo log before it changes the copy, and commits by writing `state`.
is_in_round() {
  local log newest=0
  for log in "$replica"/undo/*; do
    if [[ $log =~ /([0-9]+)$ ]] && ((BASH_REMATCH[1] > newest)); then newest=${BASH_REMATCH[1]}; fi
  done
  [ "$replica/undo/$newest/0" -nt "$replica/state" ]
}

# Suspends a node's daemon while the copy has uncommitted changes.
suspend_in_round() {
  local wait=$((delay / 20))
  while :; do
    poll_for "an unfinished round" is_in_round
    sleep_ms "$wait"
    kill -STOP "${swarm_pids[$1]}"
    ! is_in_round || break
    kill -CONT "${swarm_pids[$1]}"
    wait=$((wait / 4))
  done
  round_cuts=$((round_cuts + 1))
}

cut_holder() {
  cut_power "$holder"
  previous_cut_at=$cut_at cut_at=$(now)
  mv "$shared"/*.acks "$swarm_dir"
  wait_for "the leader to notice the power cut" status_is CanCopy 0
  read_copied_at || die "the copy has no age: $status"
}

has_reconnected() { [[ $(api_of 1 "/nodes/pi$standby") == *'"State":"ready"'* ]]; }

promote() {
  local output
  if [ "$mode" = manual ]; then
    wait_for "pi$standby to be ready" has_reconnected
    output=$(on 1 volume promote --force data 2>&1) || die "the promotion failed: $output"
  fi
  wait_for "the promotion" status_is NodeName "pi$holder"
}

# Each fault ends with the holder off and the standby promoted. It may use $delay, in milliseconds.

fault_holder() {
  sleep_ms "$delay"
  cut_holder
  promote
}

fault_holder_in_round() {
  suspend_in_round "$holder"
  cut_holder
  promote
}

# The promotion has to undo the unfinished round.
fault_both_in_round() {
  suspend_in_round "$standby"
  cut_power "$standby"
  cut_holder
  disk_boot "$standby"
  promote
}

# The next round has to repair the copy.
fault_standby_in_round() {
  suspend_in_round "$standby"
  cut_power "$standby"
  disk_boot "$standby"
  wait_for_round
  fault_holder
}

# The standby records the promotion in `state`, and then publishes one volume after the other. The
# power cut follows one of these steps.
fault_standby_in_promotion() {
  local promotion step=$((delay % (${#volumes[@]} + 1)))
  sleep_ms "$delay"
  cut_holder
  touch "$swarm_dir/before-promotion"
  promote &
  promotion=$!
  if [ $step = 0 ]; then
    poll_for "the promotion to begin" test "$replica/state" -nt "$swarm_dir/before-promotion"
  else
    poll_for "a published volume" test -e "$swarm_dir/$standby/data/volumes/${volumes[step - 1]}"
  fi
  cut_power "$standby"
  if status_is State promoting; then
    promotion_cuts=$((promotion_cuts + 1))
  else
    late_cuts=$((late_cuts + 1))
    say "  the promotion ended before the power cut"
  fi
  disk_boot "$standby"
  wait "$promotion"
}

verify_integrity() {
  local journal result
  timeout 120 "$postgres/bin/pg_amcheck" -h "$shared" -U postgres --heapallindexed --parent-check postgres >&2 ||
    die "postgres failed its integrity check"
  for journal in wal delete; do
    result=$(sqlite "sqlite-$journal" 'PRAGMA integrity_check; PRAGMA journal_mode' 2>&1) || :
    [ "$result" = $'ok\n'"$journal" ] || die "sqlite-$journal failed its integrity check: $result"
  done
}

# usage: require_rows DATABASE TIME DESCRIPTION_OF_THE_TIME
require_rows() {
  local lost
  awk -v time="$2" '$2 < time { print $1 }' "$swarm_dir/$1.acks" | sort >"$swarm_dir/expected"
  [ -s "$swarm_dir/expected" ] || die "$1 acknowledged no row before $3"
  lost=$(comm -23 "$swarm_dir/expected" "$swarm_dir/$1.stored" | wc -l)
  [ "$lost" = 0 ] || die "$1 lacks $lost rows that it acknowledged before $3"
}

verify_copied_rows() {
  local database file newest
  for database in "${databases[@]}"; do
    query "$database" "SELECT id FROM entries WHERE id <= $cut_at" | sort >"$swarm_dir/$database.stored"
  done
  newest=$(sort -n "$swarm_dir"/*.stored | tail -n 1)
  for database in "${databases[@]}"; do
    file=$swarm_dir/$database
    require_rows "$database" "$copied_at" "the last finished round"
    require_rows "$database" "$newest" "the group's newest row was written"
    touch "$file.kept"
    awk -v time="$previous_cut_at" '$1 <= time' "$file.stored" | cmp -s - "$file.kept" ||
      die "$database has lost or regained rows of earlier failovers"
    mv "$file.stored" "$file.kept"
  done
}

verify_one_writer() {
  [ "$(cat "$shared/events")" = initdb ] || die "expected one initdb, found: $(cat "$shared/events")"
  ! grep -v -m 1 " pi$holder$" "$shared"/*.acks >&2 || die "pi$standby wrote after it lost its claim"
}

remove_old_volumes() {
  local volume
  for volume in "${volumes[@]}"; do
    wait_for "the removal of the old volume $volume" on 1 volume rm --node "pi$standby" "$volume"
  done
}

# The plan is drawn first, so that a seed always means the same faults.
RANDOM=$seed
plan=() caches=(lost lost kept)
for number in $(seq "$count"); do
  plan[number]="${faults[RANDOM % ${#faults[@]}]} ${caches[RANDOM % 3]} $((RANDOM % 2000))"
done
say "SEED=$seed"

start_nodes 3
disk_create "$holder" 1G
disk_create "$standby" 1G
verify_cache_loss
swarm_init worker worker
build_image >/dev/null
deploy >/dev/null

mode=manual
for number in $(seq "$count"); do
  read -r fault cache delay <<<"${plan[number]}"
  if [ $mode = manual ] && ((number > count - automatic)); then
    mode=automatic
    enable_automatic_failover >/dev/null
  fi
  wait_for_round
  verify_one_writer
  replica=$(echo "$swarm_dir/$standby"/data/volumes/_standby/*)
  say "failover $number at $SECONDS s: $fault ($mode, to pi$standby, page cache $cache, $delay ms)"
  "fault_$fault"
  read -r holder standby <<<"$standby $holder"
  disk_boot "$standby"
  wait_for "the writers" are_writing
  verify_integrity
  verify_copied_rows
  remove_old_volumes
done
wait_for_round
verify_one_writer
((late_cuts < 3 || promotion_cuts > 0)) || die "no power cut interrupted a promotion"
say "$count failovers ($automatic automatic) kept $(cat "$swarm_dir"/*.kept | wc -l) rows, and lost no copied row"
say "power cuts: $cache_losses lost the page cache, $round_cuts were in a round, $promotion_cuts in a promotion"
