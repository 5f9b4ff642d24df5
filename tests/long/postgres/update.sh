#!/usr/bin/env bash
# Runs `compose update` on an application whose migration of a PostgreSQL database in ./data fails
# halfway. After each rollback with the data, the previous release must work.
#   usage: sudo tests/long/postgres/update.sh
# SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/postgres.sh
. tests/lib/registry.sh
need_registry
isolate "$@"

registry=10.9.1.100:5000 client_node=1
swarm_options=(--insecure-registry "$registry")

print_diagnostics() {
  cat "$swarm_dir/output"
  on 1 stack ps --no-trunc shop
  on 1 volume history "$data"
}

stop_services() { registry_stop "$swarm_dir/registry"; }

# Pushes the database's image, with a script that commits each line of SQL separately.
#   usage: release NAME SQL…
release() {
  local root=$swarm_dir/image config
  printf '%s;\n' "${@:2}" >"$root/migration.sql"
  config=$(jq '.config | del(.Volumes)' "$root.parts/config.json")
  rm -r "$root.parts"
  pack_image "$root" "$1:latest" "$config" "$(api_of 1 /version | jq -r .Arch)"
  registry_push "docker-archive:$root.tar" "$registry/$1" on_switch
}

compose() { on 1 compose -f "$swarm_dir/shop/compose.yaml" "$@"; }

# usage: update EXIT_STATUS TEXT [FLAG…]
update() {
  local code=0
  on 1 compose -p shop update --monitor 3 "${@:3}" >"$swarm_dir/output" 2>&1 </dev/null || code=$?
  cat "$swarm_dir/output"
  [ $code = "$1" ] || die "the update exited with $code"
  grep -qF -- "$2" "$swarm_dir/output" || die "the update did not print '$2'"
}

has_columns() { [ "$(compose exec -T db psql -h 127.0.0.1 -XqA -c 'TABLE tokens LIMIT 0' | sed -n 1p)" = "$1" ]; }

# Prints the time that undoes the last restore.
undo_time() { on 1 volume history --format '{{.Time}} {{.Reason}}' "$data" | sed -n 's/ before a restore$//p' | sed -n 1p; }

start_nodes 2
swarm_init worker
# A bridge otherwise takes the MAC address of a port, and loses it when that node is switched off.
ip -n "${swarm_ns}b" link set br0 address 02:00:00:00:01:00
ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
ip -n "${swarm_ns}b" link set lo up
registry_start "$swarm_dir/registry" "$registry" nsenter "--net=/run/netns/${swarm_ns}b"
load_postgres_image
data=$swarm_dir/shop/data
install -d -o 999 -g 999 -m 700 "$data"
cat >"$swarm_dir/shop/compose.yaml" <<COMPOSE
services:
  db:
    image: $registry/db
    command: sh /server
    restart: always
    volumes: ["./data:$pgdata", "$shared:/shared"]
    ports: ["5432:5432"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 2m}
  migrate:
    image: $registry/app
    command: psql -h db -v ON_ERROR_STOP=1 -f /migration.sql
    depends_on: {db: {condition: service_healthy}}
  app:
    image: $registry/app
    command: sh /client
    restart: always
    stop_signal: SIGKILL
    volumes: ["$shared:/shared"]
    depends_on: {migrate: {condition: service_completed_successfully}}
COMPOSE
release db 'SELECT 1'
release app 'SELECT count(token) FROM tokens'
compose up -d
verify_rows

say "the flag needs a standby"
release app 'ALTER TABLE tokens RENAME token TO half' 'SELECT 1 / 0' 'ALTER TABLE tokens RENAME half TO token'
update 1 "skep volume standby add" --restore-data
on 1 volume standby add --interval 1h --max-pause 20s --exclude "$shared" "$data"

say "a failed migration loses no acknowledged row"
update 1 "have their previous images" --restore-data
undo=$(undo_time)
verify_rows
update 1 "has failed before" --restore-data
compose up -d
verify_rows

say "the restore can be undone"
compose stop app
on 1 volume restore --force --at "$undo" "$data"
wait_for "the half-migrated table" has_columns half
on 1 volume restore --force --at "$(undo_time)" "$data"
compose up -d
verify_rows

say "a database that was already updated returns too"
release db 'SELECT 2'
update 1 "Rolling back service shop_db" --restore-data --retry
[ "$(compose exec -T db cat /migration.sql)" = 'SELECT 1;' ] || die "the database has its new image"
verify_rows

say "without the flag, the failure stays until the user chooses"
update 1 "update --rollback --restore-data" --retry app
has_columns half || die "the migration did not stop halfway"
update 1 "is unfinished" --restore-data
update 1 "the rollback has failed" --rollback --wait-timeout 5
# The application ran after this restore point, so only the rows up to the update must remain.
cp "$swarm_dir/expected" "$shared/acknowledged"
update 0 "have their previous images" --rollback --restore-data
verify_rows

say "the next release is applied"
release app 'ALTER TABLE tokens ADD note text'
update 0 "Updated service shop_app" --restore-data
has_columns 'token|note' || die "the migration did not run"
verify_rows

say "the flag needs the standby's node"
release app 'SELECT 3'
power_off 2
is_refused() { ! on 1 compose -p shop update --restore-data --dry-run; }
wait_for "the leader to miss the standby" is_refused
update 1 "needs a current standby" --restore-data
verify_rows
say "$(wc -l <"$swarm_dir/expected") rows verified"
