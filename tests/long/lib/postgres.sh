# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# An image with a PostgreSQL server and an inserting client, and the check that no row is lost.
# Source this after tests/lib/nodes.sh. It sets SKEP to a debug build, unless that names a binary.

client_node=3
pgdata=/var/lib/postgresql/data
extra_programs=()

compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || apt_get postgresql
version=$(find /usr/lib/postgresql -path '*/bin/postgres' | cut -d/ -f5 | sort -n | tail -n 1)
postgres=/usr/lib/postgresql/$version
need_skep debug

# Also creates $shared, which both programs mount at /shared. The image includes $extra_programs
# and the files that are already in $swarm_dir/image.
load_postgres_image() {
  local root=$swarm_dir/image
  local programs=(/usr/bin/flock "$postgres"/bin/{postgres,initdb,psql,pg_isready} "$postgres"/lib/{plpgsql,dict_snowball}.so)
  shared=$swarm_dir/shared
  # All nodes see this directory, so it must neither pin a service nor give it a lease.
  # shellcheck disable=SC2034 # The scripts that source this file use it.
  shared_mount=(--mount "type=bind,src=$shared,dst=/shared" --label skep.shared-binds=true --on-disconnect keep)
  install -d -m 777 "$shared"
  install -m 666 /dev/null "$shared/acknowledged"
  mkdir -p "$root"/{etc,usr/share/{postgresql,zoneinfo}} "$root$pgdata"
  install_programs "$root" "${programs[@]}" "${extra_programs[@]}"
  cp -rL "/usr/share/postgresql/$version" "$root/usr/share/postgresql"
  echo 'postgres:x:999:999::/:/bin/sh' >"$root/etc/passwd"
  chown 999:999 "$root$pgdata"
  chmod 700 "$root$pgdata"
  # Like the official image, this one declares its data directory as a VOLUME, and initialises it if
  # it is empty. With POSTGRES_PASSWORD_FILE, clients from other addresses need that password.
  cat >"$root/server" <<'SCRIPT'
set -e
exec 9<"$PGDATA"
flock -n 9 || echo "a second server started on the volume" >>/shared/events
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo initdb >>/shared/events
  initdb --no-locale --auth trust ${POSTGRES_PASSWORD_FILE:+--pwfile "$POSTGRES_PASSWORD_FILE"} $POSTGRES_INITDB_ARGS
  method=${POSTGRES_PASSWORD_FILE:+scram-sha-256}
  echo "host all all all ${method:-trust}" >>"$PGDATA/pg_hba.conf"
  busybox sync "$PGDATA/pg_hba.conf"
  echo 'CREATE TABLE tokens (token uuid DEFAULT gen_random_uuid())' | postgres --single postgres
fi
exec postgres -c listen_addresses='*' -c unix_socket_directories= -c shared_buffers=16MB "$@"
SCRIPT
  # psql prints a token after its commit. The timeout ends a connection that a fault left hanging.
  cat >"$root/client" <<'SCRIPT'
while :; do
  echo 'INSERT INTO tokens DEFAULT VALUES RETURNING token \watch 0.02' |
    timeout -s KILL 2 psql -h db -qAt >>/shared/acknowledged
  sleep 0.1
done
SCRIPT
  pack_image "$root" postgres:local \
    '{"User": "999", "StopSignal": "SIGINT", "Volumes": {"'"$pgdata"'": {}},
      "Env": ["PGDATA='"$pgdata"'", "PATH=/bin:/usr/bin:'"$postgres"'/bin"]}' \
    "$(api_of 1 /version | jq -r .Arch)"
  load_image "$root.tar"
}

postmaster_pid() { pgrep -of '^postgres -c'; }

has_grown() { [ "$(wc -l <"$shared/acknowledged")" -gt "$1" ]; }

read_tokens() {
  PGCONNECT_TIMEOUT=2 nsenter "--net=/run/netns/${swarm_ns}b" timeout 10 "$postgres/bin/psql" \
    -h "10.9.1.$client_node" -U postgres -XqAt -c 'SELECT token FROM tokens' >"$swarm_dir/stored"
}

# The database was initialised once, never had two servers, and has every acknowledged row.
verify_rows() {
  local lost
  wait_for "the client to insert" has_grown $(($(wc -l <"$shared/acknowledged") + 2))
  [ "$(cat "$shared/events")" = initdb ] || die "expected one initdb, found: $(cat "$shared/events")"
  grep -xE '[0-9a-f-]{36}' "$shared/acknowledged" | sort >"$swarm_dir/expected"
  wait_for "the rows" read_tokens
  lost=$(sort "$swarm_dir/stored" | comm -23 "$swarm_dir/expected" - | wc -l)
  [ "$lost" = 0 ] || die "$lost acknowledged rows are lost"
}
