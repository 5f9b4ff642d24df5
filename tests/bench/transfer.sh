#!/usr/bin/env bash
# Moves a volume and fetches an image from node 2 to node 3 of three managers, over limited links.
# Fails if a transfer reaches under 90 % of the link, adds over 16 MiB to a daemon, or causes an election or a Down node.
#   usage: sudo tests/bench/transfer.sh [volume] [image]   (default: both; SKEP=path skips the release build)
#   SIZES='100 1000'   megabytes of incompressible data
#   MBIT=100           the rate of each link, in both directions
#   QUEUE=200ms        how much each link queues before it drops packets
#
# The leader relays the volume. Throughput counts the payload while data flows; the command's time
# also includes verifying the data and starting the task. Memory is the largest growth of a daemon's
# peak resident set. The throughput budget needs a free core.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
mbit=${MBIT:-100}
helper=$top/tests/bench/transfer.py
[ $# -gt 0 ] || set -- volume image
for kind; do
  [[ $kind =~ ^(volume|image)$ ]] || die "unknown benchmark $kind: choose volume or image"
done
need_packages tc:iproute2 python3:python3
need_rust
skep=${SKEP:-$(release_binary)}
misses=()

# Each measurement gets new daemons, so that memory from an earlier one hides nothing.
start_cluster() {
  local n limit=(root tbf rate "${mbit}mbit" burst 64kb latency "${QUEUE:-200ms}")
  start_nodes 3 "$skep"
  swarm_init manager manager
  for n in 1 2 3; do
    tc -n "$swarm_ns$n" qdisc add dev eth0 "${limit[@]}"
    tc -n "${swarm_ns}b" qdisc add dev "p$n" "${limit[@]}"
  done
}

node_id() { api_of "$1" /info | jq -r .Swarm.NodeID; }
down_count() { cat "$swarm_dir"/[123]/log | grep -c 'is Down' || :; }

raft_term() {
  local n
  for n in 1 2 3; do api_of "$n" /metrics; done | awk '$1 == "skep_raft_term" { print $2 }' | sort -n | tail -n 1 | grep .
}

# Prints the seconds that a plain TCP connection takes for the data.
time_tcp() {
  ip netns exec "${swarm_ns}3" python3 "$helper" receive 10.9.1.3 "$swarm_dir/received" &
  ip netns exec "${swarm_ns}2" python3 "$helper" send 10.9.1.3 "$swarm_dir/data"
  wait $!
  cmp "$swarm_dir/data" "$swarm_dir/received" >&2
  rm "$swarm_dir/received"
}

# Runs skep with these arguments on node 1, and reports on the transfer of $bytes that it causes.
measure() {
  local n tcp times flow whole term downs added=() before=() rate tcp_rate
  tcp=$(time_tcp)
  sync
  term=$(raft_term) downs=$(down_count)
  for n in 1 2 3; do
    # Resets the peak of the resident set.
    echo 5 >"/proc/${swarm_pids[n]}/clear_refs"
    before[n]=$(memory_kib "$n" VmRSS)
  done
  times=$(SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock python3 "$helper" time "${swarm_pids[3]}" \
    timeout $((120 + 40 * size / mbit)) "$skep" "$@" 2>"$swarm_dir/output") || die "$(cat "$swarm_dir/output")"
  read -r flow whole <<<"$times"
  for n in 1 2 3; do
    added[n]=$(awk "BEGIN { printf \"%.1f\", ($(memory_kib "$n" VmHWM) - ${before[n]}) / 1024 }")
    awk "BEGIN { exit !(${added[n]} <= 16) }" || misses+=("$kind, $size MB: memory of node $n")
  done
  term=$(($(raft_term) - term)) downs=$(($(down_count) - downs))
  rate=$(awk "BEGIN { printf \"%.1f\", $bytes * 8e-6 / $flow }")
  tcp_rate=$(awk "BEGIN { printf \"%.1f\", $size * 8 / $tcp }")
  echo "$kind, $size MB: $rate Mbit/s of $mbit (budget 90 %), plain TCP $tcp_rate Mbit/s; the command took $whole s"
  echo "  added memory: manager ${added[1]}, source ${added[2]}, target ${added[3]} MiB (budget 16)"
  echo "  elections: $term, Down nodes: $downs (budget 0)"
  awk "BEGIN { exit !($rate >= 0.9 * $mbit) }" || misses+=("$kind, $size MB: throughput")
  [ "$term $downs" = "0 0" ] || misses+=("$kind, $size MB: elections or Down nodes")
}

bench_volume() {
  local path
  on 2 volume create data >/dev/null
  path=$(on 2 volume inspect --format '{{.Mountpoint}}' data)
  cp "$swarm_dir/data" "$path/file"
  until on 1 volume ls --cluster -q | grep -qx data; do sleep 0.1; done
  on 1 service create -q --name holder --mount source=data,target=/data skep/hello >/dev/null
  [ -n "$(on 2 ps -q)" ] || die "the task does not run on the node with the volume"
  bytes=$((size * 1000000))
  measure volume move data "$(node_id 3)"
  cmp "$swarm_dir/data" "$(on 3 volume inspect --format '{{.Mountpoint}}' data)/file"
}

bench_image() {
  # A program still runs with data appended to it.
  cat /bin/busybox "$swarm_dir/data" >"$swarm_dir/busybox"
  chmod +x "$swarm_dir/busybox"
  busybox_archive "$swarm_dir/image.tar" transfer:bench "$swarm_dir/busybox"
  on 2 image load -q -i "$swarm_dir/image.tar" >/dev/null
  bytes=$(stat -c %s "$swarm_dir/busybox")
  rm "$swarm_dir/image.tar" "$swarm_dir/busybox"
  measure service create -q --name holder --constraint "node.id==$(node_id 3)" --stop-grace-period 0s \
    transfer:bench sleep 100000
  [ -n "$(on 3 ps -q)" ] || die "the task does not run on node 3"
}

for kind; do
  for size in ${SIZES:-100 1000}; do
    start_cluster
    head -c "${size}MB" /dev/urandom >"$swarm_dir/data"
    "bench_$kind"
    stop_nodes
  done
done
[ ${#misses[@]} = 0 ] || die "over budget: $(printf '%s; ' "${misses[@]}")"
