#!/usr/bin/env bash
# Measures a standby with default settings between two emulated boards with A1 cards and 512 MB. The
# manager holds the data. Prints each figure with its target, and fails if a target is missed.
#   usage: sudo tests/bench/standby_card.sh [CASE…]     (SKEP=path skips the release build)
# The cases run side by side. The default is all of them:
#   wal, delete   SQLite in that journal mode, with five indexes and one commit a second
#   fsync         a task that overwrites 8 MB again and again, for which fsync takes about a second
# MINUTES=30 is the measured time; fsync gets a third of it. SIZE=1000 is the database's size in MB,
# and ROWS=10 the rows of a commit.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/long/boards/lib/boards.sh
. tests/long/boards/lib/figures.sh
. tests/long/lib/standby.sh
need_packages sqlite3:sqlite3
database=target/bench/recorder-${SIZE:-1000}.db

# Prints a statement that adds rows like those of Home Assistant's recorder.   usage: insert ROWS
insert() {
  echo "INSERT INTO states (entity, state, attributes, updated, context, previous, attributes_id)
    SELECT abs(random() % 200), random() % 1000, hex(randomblob(160)), julianday(), randomblob(16),
      last_insert_rowid() + value, abs(random() % 5000) FROM generate_series(1, $1);"
}

create_database() {
  mkdir -p target/bench
  rm -f "$database.new"
  sqlite3 "$database.new" >/dev/null <<SQL
PRAGMA journal_mode = off; PRAGMA cache_size = -200000;
CREATE TABLE states (id INTEGER PRIMARY KEY, entity, state, attributes, updated, context, previous, attributes_id);
$(insert $((${SIZE:-1000} * 2200)))
CREATE INDEX a ON states (entity, updated); CREATE INDEX b ON states (updated);
CREATE INDEX c ON states (context); CREATE INDEX d ON states (previous); CREATE INDEX e ON states (attributes_id);
SQL
  mv "$database.new" "$database"
}

[ $# != 0 ] || set -- wal delete fsync
for name; do [[ $name = @(wal|delete|fsync) ]] || die "unknown case '$name': use wal, delete or fsync"; done
[ -e "$database" ] || [ "$*" = fsync ] || create_database
if [ $# != 1 ]; then
  cases=() result=0
  for name; do
    "$script" "$name" &
    cases+=($!)
  done
  for pid in "${cases[@]}"; do wait "$pid" || result=1; done
  exit $result
fi
isolate "$@"
scenario=$1 topology=one-worker figures=/dev/null seconds=$((${MINUTES:-30} * 60))

# Replaces the images of the boards' scenarios.
load_board_images() {
  local root=$swarm_dir/writer
  install_programs "$root" /usr/bin/sqlite3
  insert "${ROWS:-10}" >"$root/insert.sql"
  pack_image "$root" writer:local '{"StopSignal": "SIGKILL"}' "$(api_of 1 /version | jq -r .Arch)"
  load_image "$root.tar"
}

print_cluster() { on 1 volume standby ls; }

# usage: counter PID io|status NAME
counter() { awk -v name="$3:" '$1 == name { print $2 }' "/proc/$1/$2"; }

start_writer() {
  local loop='while sleep 0.2; do
    busybox time -ao /times -f %e busybox dd if=/dev/urandom of=/data/db bs=1M count=8 conv=notrunc,fsync status=none
  done'
  on 1 volume create data >/dev/null
  if [ "$scenario" != fsync ]; then
    dd if="$database" of="$data/db" bs=4M oflag=direct conv=fsync status=none
    loop="while sleep 1; do cat /insert.sql; done | sqlite3 -bail -cmd 'PRAGMA journal_mode = $scenario' /data/db"
  fi
  create_service_on 1 writer --mount src=data,dst=/data writer:local sh -c "$loop"
  card_profile "${CARD:-a1}" 1 2
}

# Polls the status for $seconds, and until the end of the next round.
observe() {
  local end=$((SECONDS + seconds)) first number other=0 age=0 pause=0
  first=$(field Number) number=$first
  while ((SECONDS < end || ($(field Number) == number && SECONDS < end + 300))); do
    number=$(field Number)
    sleep 2
    status_is State current || other=$((other + 2))
    age=$(($(field Age) > age ? $(field Age) : age)) pause=$(($(field Pause) > pause ? $(field Pause) : pause))
  done
  expect_equal "seconds not Current, of $seconds" $other 0
  expect_equal "method" "$(field Method)" hint
  record_figure "rounds" $(($(field Number) - first))
  record_figure "highest age, s" $((age / 1000000000))
  record_figure "longest pause with the wait for fsync, ms" $((pause / 1000000))
}

# Prints what SQLite has written, what the holder has read in all and from its card, and what the
# standby's card has received.
print_totals() {
  counter "$(pgrep -x sqlite3)" io wchar
  counter "${swarm_pids[1]}" io rchar
  counter "${swarm_pids[1]}" io read_bytes
  card_written_bytes 2
}

measure_database() {
  local before after written start=$SECONDS
  mapfile -t before < <(print_totals)
  observe
  mapfile -t after < <(print_totals)
  written=$((after[0] - before[0]))
  record_figure "SQLite's writes, MB a day" $((written * 864 / (SECONDS - start) / 10000))
  expect_at_most "holder's reads, % of those" $((100 * (after[1] - before[1]) / written)) 300
  expect_at_most "holder's reads from its card, % of those" $((100 * (after[2] - before[2]) / written)) 300
  expect_at_most "writes to the standby's card, % of those" $((100 * (after[3] - before[3]) / written)) 150
  record_figure "standby's writes as skep shows them, MB a day" $(($(field DailyBytes) / 1000000))
}

CARD=fast start_boards $topology
data=$swarm_dir/1/data/volumes/data/_data resident=()
start_writer
for n in 1 2; do
  # Resets the peak of the resident set.
  echo 5 >"/proc/${swarm_pids[n]}/clear_refs"
  resident[n]=$(counter "${swarm_pids[n]}" status VmRSS)
done
on 1 volume standby add --detach data >/dev/null 2>&1
wait_for_copy
record_figure "first copy, s" $waited
wait_for_copy
if [ "$scenario" = fsync ]; then
  seconds=$((seconds / 3))
  observe
  record_figure "median write and fsync, s" \
    "$(sort -n "/proc/$(pgrep -of '^sh -c while')/root/times" | awk '{ all[NR] = $1 } END { print all[int(NR / 2)] }')"
else
  measure_database
fi
# The holder also has a trace buffer of 512 KiB for each of a board's four cores.
for n in 1 2; do
  expect_at_most "added memory on pi$n, KiB" \
    $(($(counter "${swarm_pids[n]}" status VmHWM) - resident[n] + (n == 1 ? 2048 : 0))) 16384
done

# A restart makes both nodes read the database, which has changed since the last round.
restart_daemon 2
wait_for_copy
expect_at_most "first round after the standby's restart, s" $waited 240
expect_equal "method after that round" "$(field Method)" hint
restart_daemon 1
wait_for_copy
expect_at_most "first round after the holder's restart, s" $waited 240

on 1 service scale writer=0 >/dev/null
wait_for_copy
card_profile fast 1 2
expect_equal "files that differ in the copy" "$(diff -rq "$data" "$swarm_dir"/2/data/volumes/_standby/*/data/*/_data 2>&1 | wc -l)" 0
[ "$missed_targets" = 0 ] || die "missed targets: $missed_targets"
