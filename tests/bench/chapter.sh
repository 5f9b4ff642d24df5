#!/usr/bin/env bash
# What the chapter's reader tries: `ab -n 3000 -c 150` against one replica and against five on three machines, each
# of which may use a small part of a core, as on a small board. Then how soon a new task gets its first client, how
# long a dead one is still tried, and how many requests fail while tasks are killed.
#
# The machines are network namespaces of this one; the client is a fourth, and asks machine 1 alone.
#
#   sudo tests/bench/chapter.sh
#   AB_ROUNDS=5   rounds of the first part       ROUNDS=30   of the second      KILLS=10   of the third
#   CPUS=0.05     what a task may use            SKEP=path skips the release build
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
need_packages ab:apache2-utils
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}
# The measured times must not include the start of `timeout`.
cli_timeout=
at=10.9.1.1:8080

client() { ip netns exec "${swarm_ns}b" "$@"; }

running() { api_of 1 '/tasks?filters=%7B%22service%22%3A%5B%22web%22%5D%7D' |
  jq -c '[.[] | select(.Status.State == "running" and .DesiredState == "running")]'; }

wait_for() {
  local deadline=$((SECONDS + 60))
  until [ "$(running | jq length)" = "$1" ]; do
    [ $SECONDS -lt $deadline ] || { on 1 service ps web >&2; die "$1 tasks do not run"; }
    sleep 0.02
  done
}

start_nodes 3 "$skep"
swarm_init worker worker
ip -n "${swarm_ns}b" addr add 10.9.1.200/24 dev br0
on 1 service create -q -d --name web -p 8080:80 --limit-cpu "${CPUS:-0.05}" --stop-signal KILL skep/hello >/dev/null
for round in $(seq "${AB_ROUNDS:-5}"); do
  for replicas in 1 5; do
    on 1 service scale -d "web=$replicas" >/dev/null
    wait_for "$replicas"
    sleep 2
    client ab -q -n 3000 -c 150 "http://$at/" >"$swarm_dir/ab"
    awk -v n="$replicas" '/^Requests per second/ { rate = $4 } /^Failed requests/ { failed = $3 } /^ +99%/ { p99 = $2 }
      END { print n, rate, p99, failed }' "$swarm_dir/ab" >>"$swarm_dir/all"
  done
done
for replicas in 1 5; do
  awk -v n="$replicas" '$1 == n { print $2 }' "$swarm_dir/all" | sort -n >"$swarm_dir/rates"
  awk -v n="$replicas" '$1 == n { print $3, $4 }' "$swarm_dir/all" | sort -n |
    awk -v n="$replicas" -v rates="$(tr '\n' ' ' <"$swarm_dir/rates")" '
      { p99[NR] = $1; failed += $2 }
      END { split(rates, rate, " "); m = int((NR + 1) / 2)
        printf "ab -n 3000 -c 150, %d replicas, %d rounds: %.0f requests/s (%.0f to %.0f)   p99 %d ms (%d to %d)   %d failed\n",
          n, NR, rate[m], rate[1], rate[NR], p99[m], p99[1], p99[NR], failed }'
done

on 1 service update -q -d --limit-cpu 0 web >/dev/null
for round in $(seq "${ROUNDS:-30}"); do
  on 1 service scale -d web=0 >/dev/null
  wait_for 0
  while client curl -sf -m 1 "http://$at/" >/dev/null; do :; done
  on 1 service scale -d web=1 >/dev/null
  until client curl -sf -m 1 "http://$at/" >/dev/null; do :; done
  served=${EPOCHREALTIME/./}
  wait_for 1
  echo $((served - $(date -u -d "$(running | jq -r '.[0].Status.Timestamp')" +%s%6N)))
done | awk '{ print $1 / 1000 }' | percentiles |
  awk '{ printf "a task runs until its first client has its answer: p50 %s ms, p99 %s ms (a look each 10 ms or so)\n", $1, $2 }'

on 1 service scale -d web=5 >/dev/null
# What machine 1's proxy has tried in vain: its clients do not see that, they get another task.
in_vain() { api_of 1 /metrics | awk '/^skep_proxy_port_dial_failures_total/ { n += $2 } END { print n + 0 }'; }
for round in $(seq "${KILLS:-10}"); do
  wait_for 5
  client ab -q -r -c 4 -t 3 -n 1000000 "http://$at/" >/dev/null &
  asking=$!
  sleep 1
  before=$(in_vain)
  kill -9 "$(running | jq -r '.[0].Status.ContainerStatus.PID')"
  killed=${EPOCHREALTIME/./} last=$killed
  while [ $((${EPOCHREALTIME/./} - killed)) -lt 1500000 ]; do
    tried=$(in_vain)
    [ "$tried" = "$before" ] || last=${EPOCHREALTIME/./} before=$tried
  done
  wait "$asking" || :
  echo $((last - killed))
done | awk '{ print $1 / 1000 }' | percentiles |
  awk '{ printf "a task is killed until no connection is tried there: p50 %s ms, p99 %s ms\n", $1, $2 }'

wait_for 5
client bash -c 'failed=0 all=0; end=$((SECONDS + 15))
  while [ $SECONDS -lt $end ]; do curl -sf -m 5 "http://'$at'/" >/dev/null || failed=$((failed + 1)); all=$((all + 1)); done
  echo "a task is killed each three seconds: $failed of $all requests failed"' &
asking=$!
# A killed one is back after five seconds: never are all away.
for round in 1 2 3 4; do
  sleep 3
  kill -9 "$(running | jq -r '.[0].Status.ContainerStatus.PID')"
done
wait "$asking"
