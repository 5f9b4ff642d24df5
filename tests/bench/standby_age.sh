#!/usr/bin/env bash
# Measures the highest age of a standby's copy with default settings, between two emulated boards with A1
# cards. Fails if it exceeds 90 s, or if the copy is ever not Current.
#   usage: sudo tests/bench/standby_age.sh [CASE…]     (SKEP=path skips the release build)
# The cases run one after the other. The default is all of them:
#   stalls       pgbench, while the card stalls for 1 to 3 s at a time
#   crawl        pgbench, while the card writes 100 kB a second
#   files        a busy file beside 50,000 small ones
#   scan         a busy file of 1 GB, without the write hint, on a board with 2 GB
#   slow-scan    the same with a fifth of a core
#   sync         a busy file, and once a synchronous write of 8 s that a round has to wait for
#   comparison   a busy file, while both nodes compare QUIET_MB (10,000) megabytes of quiet files
# MINUTES=5 is the measured time. The comparison is measured until it ends.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/long/boards/lib/boards.sh
. tests/long/boards/lib/figures.sh
. tests/long/lib/standby.sh

all_cases=(stalls crawl files scan slow-scan sync comparison)
[ $# != 0 ] || set -- "${all_cases[@]}"
for name; do [[ " ${all_cases[*]} " = *" $name "* ]] || die "unknown case '$name': use ${all_cases[*]}"; done
if [ $# != 1 ]; then
  result=0
  for name; do "$script" "$name" || result=1; done
  exit $result
fi
isolate "$@"
scenario=$1 topology=one-worker figures=/dev/null quiet_megabytes=${QUIET_MB:-10000}

print_cluster() { on 1 volume standby ls; }

start_database() {
  export PGHOST=10.9.1.1 PGUSER=postgres PGDATABASE=postgres
  create_service_on 1 db -p 5432:5432 --mount "src=data,dst=$pgdata" \
    "${shared_mount[@]}" postgres:local sh /server
  wait_for PostgreSQL on_switch "$postgres/bin/pg_isready" -q
  on_switch "$postgres/bin/pgbench" -iq -s 3
  nsenter "--net=/run/netns/${swarm_ns}b" "$postgres/bin/pgbench" -n -c 2 -R 50 -T 86400 &>/dev/null &
}

# The task overwrites a block five times a second. Once /sync exists, it writes 80 MB in one call,
# which delays the freezer. That file is outside the volume, so no pass waits for it first.
start_file_writer() {
  # shellcheck disable=SC2016 # The task's shell expands it.
  create_service_on 1 writer --mount src=data,dst=/data web:local sh -c 'while sleep 0.2; do
    busybox dd if=/dev/urandom of=/data/busy bs=4k count=1 seek=$((RANDOM % 100)) conv=notrunc status=none
    [ ! -e /sync ] || { busybox rm /sync; busybox dd if=/dev/zero of=/large bs=80M count=1 oflag=direct & }
  done'
}

# Blocks that repeat compress well, which shortens the first copy.   usage: write_file PATH MEGABYTES
write_file() { head -c "$2MB" <(yes "$1") | dd of="$1" bs=4M iflag=fullblock conv=fsync status=none; }

# A board with free memory keeps its files cached. Some virtual machines drop pages that are idle.
keep_cached() {
  while sleep 5; do find "$data" -type f -exec cat {} + &>/dev/null || :; done &
}

# usage: limit_holder MEMORY_BYTES CPU_MICROSECONDS_OF_100000
limit_holder() {
  if has_cgroup_v2; then
    echo "$1" >"$(cgroup_of 1 memory)/memory.max"
    echo "$2 100000" >"$(cgroup_of 1 cpu)/cpu.max"
  else
    echo "$1" >"$(cgroup_of 1 memory)/memory.limit_in_bytes"
    echo "$2" >"$(cgroup_of 1 cpu)/cpu.cfs_quota_us"
  fi
}

prepare_data() {
  local number
  on 1 volume create data >/dev/null
  case $scenario in
  files) python3 tests/bench/standby.py create "$data/small" 50000 ;;
  scan | slow-scan)
    limit_holder $((2 << 30)) 100000
    write_file "$data/busy" 1000
    touch "$swarm_dir/1/data/volumes/_write-hint-off"
    ;;
  comparison) for number in {1..10}; do write_file "$data/quiet-$number" $((quiet_megabytes / 10)); done ;;
  esac
  if [[ $scenario = @(stalls|crawl) ]]; then start_database; else start_file_writer; fi
  [[ $scenario != @(stalls|crawl|*scan) ]] || keep_cached
}

start_accident() {
  card_profile a1 1 2
  case $scenario in
  stalls) card_profile stalling 1 ;;
  crawl) card_profile crawling 1 ;;
  slow-scan) limit_holder $((2 << 30)) 20000 ;;
  # A restart begins the same comparison as the daily timer.
  comparison) restart_daemon 1 && restart_daemon 2 ;;
  esac
}

is_measuring() {
  if [ "$scenario" = comparison ]; then
    (($(card_read_bytes 2) - read_before < quiet_megabytes * 1000000))
  else
    ((SECONDS - start < ${MINUTES:-5} * 60))
  fi
}

CARD_SIZE=$((quiet_megabytes + 3000))M CARD=fast start_boards $topology
data=$swarm_dir/1/data/volumes/data/_data
prepare_data
on 1 volume standby add --detach data >/dev/null
wait_for_copy
wait_for_copy
read_before=$(card_read_bytes 2) start=$SECONDS first=$(field Number) age=0 pause=0 not_current=0 has_synced=
start_accident
while is_measuring; do
  ((SECONDS - start < 7200)) || die "the comparison has not ended in two hours"
  sleep 1
  status_is State current || not_current=$((not_current + 1))
  age=$(($(field Age) > age ? $(field Age) : age)) pause=$(($(field Pause) > pause ? $(field Pause) : pause))
  if [[ $scenario = sync && -z $has_synced ]] && (($(field Age) > 56000000000)); then
    touch "/proc/$(pgrep -of '^sh -c while')/root/sync"
    has_synced=1
  fi
done
record_figure "seconds" $((SECONDS - start))
[ "$scenario" = comparison ] || record_figure "rounds" $(($(field Number) - first))
record_figure "longest pause, ms" $((pause / 1000000))
[ "$scenario" != sync ] || ((pause > 2000000000)) || die "no round has waited for the write"
expect_at_most "highest age, s" $((age / 1000000000)) 90
expect_equal "samples that were not Current" $not_current 0
[ "$missed_targets" = 0 ] || die "missed targets: $missed_targets"
