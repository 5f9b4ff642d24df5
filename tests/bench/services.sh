#!/usr/bin/env bash
# Redis and PostgreSQL by their service's name, against the task's own address on the same node, and
# from another node against a baseline binary. Each round runs every case in turn.
#   usage: sudo tests/bench/services.sh [local|remote]…    (default: both)
#   ROUNDS=9, SECONDS_EACH=1, SKEP=path skips the release build; `remote` needs BASELINE=path of release 0.10.0.
#
# The clients are redis-benchmark and read-only pgbench, in a task's network. Across nodes, another
# scheduling policy or CPU affinity for the proxies makes no difference beyond the noise.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. tests/lib/budgets.sh
[ $# -gt 0 ] || set -- local remote
[[ " $* " != *' remote '* || -x ${BASELINE:-} ]] || die "set BASELINE to a release build of 0.10.0, or run only 'local'"
need_packages redis-server:redis-server redis-benchmark:redis-tools
need_skep release
. tests/long/lib/postgres.sh
isolate "$@"
rounds=${ROUNDS:-9} seconds=${SECONDS_EACH:-1}

create() { on 1 service create -q --no-resolve-image --network back --stop-signal KILL --constraint "node.hostname==pi$1" "${@:2}" >/dev/null; }
task_of() { api_of 1 "/tasks/$(on 1 service ps -q --no-trunc "$1")"; }
virtual_ip() { api_of 1 "/services/$1" | jq -r '.Endpoint.VirtualIPs[-1].Addr | split("/")[0]'; }
task_ip() { task_of "$1" | jq -r '.NetworksAttachments[-1].Addresses[0] | split("/")[0]'; }

# Runs the servers on pi1, and a client's task on the given node, whose process ID goes to `client`.
deploy() {
  local root=$swarm_dir/image
  swarm_init worker
  install_programs "$root" /usr/bin/redis-server "$postgres"/bin/{postgres,initdb} "$postgres"/lib/{plpgsql,dict_snowball}.so
  mkdir -p "$root"/{etc,usr/share/{postgresql,zoneinfo}}
  cp -rL "/usr/share/postgresql/$version" "$root/usr/share/postgresql/"
  install -d -m 777 "$root/data"
  echo 'postgres:x:70:70::/:/bin/sh' >"$root/etc/passwd"
  pack_image "$root" servers:1 "{\"Env\": [\"PATH=/bin:/usr/bin:$postgres/bin\"]}" "$(api_of 1 /version | jq -r .Arch)"
  load_image "$root.tar"
  on 1 network create back >/dev/null
  create 1 --name redis servers:1 redis-server --protected-mode no --save ''
  create "$1" --name client servers:1 sleep 100000
  client=$(task_of client | jq .Status.ContainerStatus.PID)
  wait_for Redis nsenter -t "$client" -n redis-cli -h "$(virtual_ip redis)" ping
}

# Both print requests per second.   usage: redis|pgbench CLIENT_PID ADDRESS CONNECTIONS
redis() {
  nsenter -t "$1" -n redis-benchmark -h "$2" -c "$3" -t get -n $((seconds * ($3 > 1 ? 80000 : 20000))) --csv |
    awk -F'"' '$2 == "GET" { print $4 }'
}
pgbench() {
  nsenter -t "$1" -n "$postgres/bin/pgbench" -h "$2" -U postgres -c "$3" -T "$seconds" -nS postgres | awk '$1 == "tps" { print $3 }'
}

# Alternates the order of the two sides.   usage: compare NAME BUDGET PROGRAM CONNECTIONS PID ADDRESS PID ADDRESS
compare() {
  local round side rates=() ratios=() pids=("$5" "$7") addresses=("$6" "$8")
  for round in $(seq "$rounds"); do
    for side in $((round % 2)) $((1 - round % 2)); do rates[side]=$("$3" "${pids[side]}" "${addresses[side]}" "$4"); done
    ratios+=("$(awk -v a="${rates[0]}" -v b="${rates[1]}" 'BEGIN { print a / b }')")
  done
  at_least "$1 (last round: ${rates[0]%.*} and ${rates[1]%.*} per second)" "$2" "${ratios[@]}"
}

measure_local() {
  local program connections
  start_nodes 2
  deploy 1
  create 1 --name pgbench --user postgres servers:1 sh -c "initdb -N -A trust /data/db &&
    echo 'host all all all trust' >>/data/db/pg_hba.conf && exec postgres -D /data/db -h '*' -k /data"
  wait_for PostgreSQL nsenter -t "$client" -n "$postgres/bin/pgbench" -h "$(virtual_ip pgbench)" -U postgres -iq postgres
  for program in redis pgbench; do
    for connections in 1 50; do
      compare "$program with $connections clients, name against address" 0.95 "$program" "$connections" \
        "$client" "$(virtual_ip "$program")" "$client" "$(task_ip "$program")"
    done
  done
  stop_nodes
}

# Prints the arguments for a client on another node, and keeps the cluster until the input ends.
serve_remote() {
  start_nodes 2
  deploy 2
  echo "$client $(virtual_ip redis)"
  read -r || :
}

measure_remote() {
  local baseline input owner connections
  coproc { SKEP=$BASELINE exec tests/bench/services.sh serve; }
  input=${COPROC[1]} owner=$!
  read -ra baseline -u "${COPROC[0]}" || die "the baseline's cluster did not start"
  start_nodes 2
  deploy 2
  for connections in 1 50; do
    compare "redis with $connections clients on another node, against the baseline" 1 redis "$connections" \
      "$client" "$(virtual_ip redis)" "${baseline[@]}"
  done
  stop_nodes
  echo >&"$input"
  wait "$owner"
}

for part; do
  case $part in
  local | remote) "measure_$part" ;;
  serve) serve_remote ;;
  *) die "unknown part: $part (local, remote)" ;;
  esac
done
enforce_budgets
