#!/usr/bin/env bash
# What a node costs: PSS and threads of daemon, proxy and shims with 0, 10 and 50 containers, size of the binary,
# how soon a daemon is back that finds 50 containers; idle CPU, system calls, bytes and fsyncs of an idle minute, also
# of a worker that runs nothing; the shim after 1 KB and after 1 GB of log. Fails if a result misses its budget
# by more than its noise. The memory budget is for the musl build, so the script runs cross/build.sh, which replaces dist/.
#   usage: sudo tests/bench/footprint.sh [IDLE_SECONDS]   (default 60; SKEP=path skips that build)
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. "$top/tests/lib/budgets.sh"
. "$top/tests/lib/usage.sh"
idle=${1:-60}
need_packages strace:strace python3:python3
if [ -n "${SKEP:-}" ]; then
  skep=$SKEP
  ! grep -q GLIBC_TUNABLES "$skep" || say "warning: $skep uses glibc, but the memory budget is for the musl build"
else
  target=$(uname -m | sed 's/^\(armv[67]\).*/\1/')
  "$top/cross/build.sh" "$target"
  skep=$(echo "$top"/dist/skep-*-"$target")
fi

# A copy that the kernel must read from the disk, as after a boot, maps more pages than a cached one.
uncached_copy() {
  cp "$skep" "$1"
  sync "$1"
  dd if="$1" iflag=nocache count=0 status=none
}

mkdir -p "$top/target"
uncached_copy "$top/target/footprint-skep"
skep=$top/target/footprint-skep
start_single_node "$skep"
"$skep" init --advertise-addr 127.0.0.1 >/dev/null
busybox_archive "$node_dir/busybox.tar" busybox:bench
"$skep" image load -q -i "$node_dir/busybox.tar" >/dev/null

# Processes of one face that belong to this node, or to the one whose files are below $2.
pids() {
  local dir
  for dir in /proc/[0-9]*; do
    tr '\0' ' ' 2>/dev/null <"$dir/cmdline" | grep -q "^[^ ]* $1 .*${2:-$node_dir}" && echo "${dir#/proc/}"
  done
  return 0
}
pss() { awk '/^Pss:/ { print $2 }' "/proc/$1/smaps_rollup"; }
threads() { awk '/^Threads:/ { print $2 }' "/proc/$1/status"; }

# within_memory NAME MIB USAGE
within_memory() {
  at_most "$1: PSS, MiB" "$2" $(usage_samples "$3" pss)
  printf '%s: anonymous memory, MiB: %.2f\n' "$1" "$(usage_median "$3" anon)"
}

# Runs this many containers and tells what the node's processes take.
with_containers() {
  local deadline=$((SECONDS + 120)) face pid line="" threads=0 kib usage
  "$skep" service scale -d "quiet=$1" >/dev/null
  until [ "$("$skep" service ls --format '{{.Replicas}}')" = "$1/$1" ] && [ "$(pids shim | wc -l)" = "$1" ]; do
    [ $SECONDS -lt $deadline ] || die "the replicas did not run"
    sleep 0.2
  done
  sleep 5
  for face in daemon proxy shim; do
    local all=0 count=0 own=0
    for pid in $(pids $face); do
      kib=$(pss "$pid") count=$((count + 1)) all=$((all + kib)) own=$((own + $(threads "$pid")))
    done
    [ $count = 0 ] || line+=", $face $((all / count)) KiB and $((own / count)) threads"
    threads=$((threads + own))
  done
  echo "$1 containers:${line#,} (each)"
  usage=$(measure_usage "$node_dir" 2)
  # One to nine containers have no budget of their own, and must stay within that of ten.
  within_memory "$1 containers" $(($1 == 0 ? 9 : $1 < 10 ? 14 : 9 + $1 / 2)) "$usage"
  at_most "threads with $1 containers" $((21 + $1)) $threads
}

echo "binary: $(stat -c %s "$(readlink -f "$skep")") bytes"
"$skep" service create -q -d --no-resolve-image --name quiet --replicas 0 --publish 8080:80 busybox:bench httpd -f -p 80 >/dev/null
for containers in 0 10 50; do with_containers $containers; done

from=${EPOCHREALTIME/./}
kill "$node_pid" && wait "$node_pid" || :
stopped=${EPOCHREALTIME/./}
machine_start 1
ready=${EPOCHREALTIME/./}
until [ "$("$skep" service ls --format '{{.Replicas}}')" = 50/50 ]; do
  [ $((${EPOCHREALTIME/./} - ready)) -lt 60000000 ] || die "not all containers are found again: $("$skep" service ls)"
  sleep 0.02
done
echo "restart with 50 containers: $(((stopped - from) / 1000)) ms to stop, and until all are known to run $(((${EPOCHREALTIME/./} - stopped) / 1000)) ms"
at_most "start with 50 containers until ready, ms" 1000 $(((ready - stopped) / 1000))
with_containers 5

sum() { local pid n=0; for pid in $all; do n=$((n + $($1 "$pid"))); done; echo $n; }

# idle NAME CPU THREADS CALLS DIRECTORY: what the processes in `all` do while nothing happens, and the most that it may be:
# percent of a core, threads, system calls a second. DIRECTORY has the files of their node.
idle() {
  local usage tracer
  usage=$(measure_usage "$5" "$idle")
  at_most "$1: CPU over $idle s, % of a core" "$2" $(usage_samples "$usage" cpu)
  at_most "$1: bytes to disk over $idle s" 0 "$(usage_total "$usage" written)"
  at_most "$1: threads of all processes" "$3" "$(sum threads)"
  strace -f -qq -e signal=none $(for pid in $all; do echo "-p $pid"; done) -o "$work/trace" &
  tracer=$!
  sleep "$idle"
  kill "$tracer"
  wait "$tracer" 2>/dev/null || :
  at_most "$1: system calls a second, of all processes" "$4" $(($(grep -vc resumed "$work/trace" || :) / idle))
  at_most "$1: fsyncs over $idle s" 0 "$(grep -cE ' (fsync|fdatasync|sync_file_range|syncfs)\(' "$work/trace" || :)"
}

work=$node_dir
all=$(for face in daemon proxy shim; do pids $face; done)
idle "idle with 5 containers" 0.1 26 5 "$node_dir"

"$skep" service create -q -d --no-resolve-image --name loud --log-opt max-size=1m --log-opt max-file=2 busybox:bench \
  sh -c 'head -c 1024 /dev/zero | tr "\0" x; echo; sleep 20
         yes "$(head -c 99 /dev/zero | tr "\0" y)" | head -c 1073741824; echo; echo loud-done; sleep 100000' >/dev/null
shim=
deadline=$((SECONDS + 30))
until [ -n "$shim" ]; do
  shim=$(comm -13 <(printf '%s\n' $all | sort) <(pids shim | sort) | head -n 1)
  [ $SECONDS -lt $deadline ] || die "no shim of the loud service"
  sleep 0.2
done
sleep 5
echo "shim after 1 KB of log: PSS $(pss "$shim") KiB"
deadline=$((SECONDS + 900))
until "$skep" service logs --raw --tail 3 loud 2>&1 | grep -q loud-done; do
  [ $SECONDS -lt $deadline ] || die "1 GB of log took too long"
  sleep 1
done
echo "shim after 1 GB of log: PSS $(pss "$shim") KiB"

stop_nodes
start_nodes 2 "$skep"
# The worker gets its own copy of the binary. Otherwise its PSS would count half of each page that the manager also maps.
kill "${swarm_pids[2]}" && wait "${swarm_pids[2]}" || :
uncached_copy "$swarm_dir/skep"
swarm_binary=$swarm_dir/skep machine_start 2
swarm_init worker
sleep 20
work=$swarm_dir all=
for face in daemon proxy; do all+=" $(pids $face "$swarm_dir/2/")"; done
within_memory "a worker without containers" 9 "$(measure_usage "$swarm_dir/2" 2)"
idle "a worker without containers" 0.3 18 220 "$swarm_dir/2"
stop_nodes

enforce_budgets
