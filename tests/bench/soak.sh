#!/usr/bin/env bash
# Checks a node for leaks. Each second the script creates a service with one container and removes an older one.
# It compares the use of anonymous memory, kernel objects and disk at half time and at the end with the use after
# a warm-up, which fills the manager's result cache and the event log.
#   usage: sudo tests/bench/soak.sh [MINUTES]   (default 20; SKEP=path skips the release build)
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
minutes=${1:-20}
need_rust
skep=${SKEP:-$(release_binary)}

# How many services there are at a time.
KEPT=5
# The tolerance for memory that the allocator retains, and for log entries behind a snapshot.
MEMORY_KIB_MAX=1024 DISK_KIB_MAX=1024
# Enough to fill `RESULT_CACHE_MAX` in logic/store and `EVENTS_MAX` in daemon/event_log.rs.
WARM_UP_REQUESTS=4096 WARM_UP_CONTAINERS=200

start_single_node "$skep"
"$skep" init --advertise-addr 127.0.0.1 >/dev/null
busybox_archive "$node_dir/busybox.tar" busybox:bench
"$skep" image load -q -i "$node_dir/busybox.tar" >/dev/null

# What the daemon names its own things by.
tag=$(in_netns 1 nft list tables | sed -n 's/^table inet skep[-_]//p')
[ -n "$tag" ] || die "the node has no table"

round=0
second() {
  local began=$EPOCHREALTIME rest
  round=$((round + 1))
  "$skep" service create -q -d --no-resolve-image --name "s$round" --publish "$((9000 + round % KEPT)):80" \
    busybox:bench httpd -f -p 80 >/dev/null
  [ $round -lt $KEPT ] || "$skep" service rm "s$((round - KEPT + 1))" >/dev/null
  rest=$((1000000 - ${EPOCHREALTIME/./} + ${began/./}))
  [ $rest -le 0 ] || sleep "$(printf '0.%06d' $((rest - 1)))"
}

# A part of it may go meanwhile.
log_kib() { { du -sk "$node_dir"/data/raft/wal-*.seg 2>/dev/null || :; } | awk '{ n += $1 } END { print n + 0 }'; }

# Writes until the log is cut short by a snapshot: a manager holds what was written since the last one, on disk and
# in memory, and an hour of the above would not end that.
compact() {
  local before=0 now filler deadline=$((SECONDS + 120))
  filler=$(head -c 100000 /dev/zero | tr '\0' x)
  "$skep" service create -q -d --no-resolve-image --name filler --replicas 0 busybox:bench >/dev/null
  while now=$(log_kib) && [ "$now" -ge "$before" ]; do
    [ $SECONDS -lt $deadline ] || die "the log has $now KiB and no snapshot is made"
    before=$now
    "$skep" service update -q -d --label-add "filler=$filler$SECONDS$RANDOM" filler >/dev/null
  done
  "$skep" service rm filler >/dev/null
}

# Waits until only what is wanted is there, then one line for each thing that could grow.
held() {
  local deadline=$((SECONDS + 120)) pids
  compact
  until [ "$(find "$node_dir/exec/tasks" -mindepth 1 -maxdepth 1 | wc -l)" = $((KEPT - 1)) ] &&
    [ "$("$skep" service ls --format '{{.Replicas}}' | sort -u)" = 1/1 ]; do
    [ $SECONDS -lt $deadline ] || die "containers are left, or do not run: $(ls "$node_dir/exec/tasks")"
    sleep 0.2
  done
  pids="$node_pid $(pgrep -f "^[^ ]* proxy .*$node_dir")"
  echo "log_kib $(log_kib)"
  echo "memory_kib $(for pid in $pids; do awk '/^Pss_Anon:/ { print $2 }' "/proc/$pid/smaps_rollup"; done | awk '{ n += $1 } END { print n }')"
  echo "disk_kib $(du -sk "$node_dir/data" | cut -f1)"
  echo "descriptors $(for pid in $pids; do ls "/proc/$pid/fd"; done | wc -l)"
  echo "threads_of_proxy $(awk '/^Threads:/ { print $2 }' "/proc/${pids##* }/status")"
  echo "mounts $(grep -c "$node_dir" /proc/mounts)"
  echo "cgroups $(find /sys/fs/cgroup -type d -path "*/skep-$tag*" | wc -l)"
  echo "links $(in_netns 1 ip -o link | wc -l)"
  echo "nft_lines $(in_netns 1 nft list ruleset | wc -l)"
  echo "processes $(pgrep -fc "$node_dir")"
}

warm_up() {
  local request
  "$skep" service create -q -d --no-resolve-image --name filler --replicas 0 busybox:bench >/dev/null
  for request in $(seq $WARM_UP_REQUESTS); do
    "$skep" service update -q -d --label-add "request=$request" filler >/dev/null
  done
  "$skep" service rm filler >/dev/null
  while [ $round -lt $WARM_UP_CONTAINERS ]; do second; done
}

while [ $round -lt $KEPT ]; do second; done
held | sed -n 's/^memory_kib /memory_kib before the warm-up: /p'
warm_up
held >"$node_dir/before"
count=0
for part in half after; do
  from=$round until=$((SECONDS + minutes * 30))
  while [ $SECONDS -lt $until ]; do second; done
  count=$((count + round - from))
  held >"$node_dir/$part"
done
echo "$count containers came and went in $minutes min"
join "$node_dir/before" "$node_dir/half" --nocheck-order | join - "$node_dir/after" --nocheck-order |
  awk -v memory=$MEMORY_KIB_MAX -v disk=$DISK_KIB_MAX '
    { most = $1 == "memory_kib" ? memory : $1 ~ /^(disk|log)_kib$/ ? disk : 0
      # What has warmed up by half time grows no more.
      grown = $4 - $2 > most || $4 - $3 > most / 2
      printf "%-18s %8d → %8d → %8d%s\n", $1, $2, $3, $4, grown ? "   GROWN" : ""
      failed += grown }
    END { exit failed > 0 }'
[ $count -ge $((minutes * 54)) ] || die "that is less than one in a second: this machine was too busy to tell"
