#!/usr/bin/env bash
# A scheduled pg_dump keeps working through a volume move and an automatic failover. The job reaches
# the server through a socket in the data volume, so it succeeds only on the server's node.
#   usage: sudo tests/long/postgres/dump.sh          SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/postgres.sh
isolate "$@"

print_diagnostics() {
  on 1 service ps --no-trunc app_db app_dump
  on 1 service logs app_dump
}

sql() { on 1 exec app_db psql -h 127.0.0.1 -qAtc "$1"; }

# Inserts a row, and waits for a scheduled dump on node $1 that has all rows so far.
expect_dump() {
  local dump=$swarm_dir/$1/data/volumes/app_dumps/_data/latest token
  wait_for "the database" sql 'SELECT 1'
  tokens+=("$(sql 'INSERT INTO tokens DEFAULT VALUES RETURNING token')")
  sleep $((60 - EPOCHSECONDS % 60))
  for token in "${tokens[@]}"; do wait_for "row $token in the dump on pi$1" grep -qs "$token" "$dump"; done
  say "the dump on pi$1 has ${#tokens[@]} rows"
}

tokens=()
extra_programs=("$postgres/bin/pg_dump")
start_nodes 3
swarm_init manager manager
install -d -o 999 "$swarm_dir"/image/{dumps,shared}
load_postgres_image
cat >"$swarm_dir/compose.yaml" <<YAML
name: app
services:
  db:
    image: postgres:local
    command: sh /server -c unix_socket_directories=$pgdata
    restart: always
    volumes: ["data:$pgdata"]
  dump:
    image: postgres:local
    command: pg_dump -h $pgdata -f /dumps/latest
    depends_on: [db]
    volumes: ["data:$pgdata", "dumps:/dumps"]
    x-skep: {schedule: "* * * * *"}
volumes: {data: , dumps: }
YAML
for n in 2 3; do on 1 node update --availability pause "pi$n"; done
on 1 compose -f "$swarm_dir/compose.yaml" up -d
for n in 2 3; do on 1 node update --availability active "pi$n"; done
expect_dump 1
on 1 volume move app_data pi2
expect_dump 2
on 1 volume standby add --node pi3 --interval 2s --max-pause 5s --failover-after 10s app_data
power_off 2
expect_dump 3
say "passed"
