# shellcheck shell=bash disable=SC2154 # run.sh and its libraries set variables.
# Writes the folder of a revision, and damages copies of it. The project `shop` has these services:
#
#   db        PostgreSQL, with a standby and an automatic failover
#   migrate   a one-shot job that changes the schema version
#   app       works only with its own schema version
#   web       has no data, and runs a small image that arrives as an archive
#   worker    runs the same image; revisions add and drop it
#   reports   exists only in bad revisions, and crashes; if it depends on db, it starts after the project has opened
#
# The associative array `next` describes the revision to write:
#
#   revision   its number, which app, web and worker have in their environment, config and secret
#   fault      none, or one of $faults
#   schema     the revision that last changed the schema
#   migrations all schema versions up to that one, separated by spaces
#   db         the revision that last changed the definition of db
#   image      the revision that last had an archive of the small image
#   tag        the tag of the small image
#   worker     absent, stateless, or dependent if it depends on db and so counts as having data

# shellcheck disable=SC2034 # run.sh reads the lists.
faults=(damaging-migration crashing-app bad-config crashing-new-service late-crashing-service bad-image)
# shellcheck disable=SC2034
damages=(truncated-compose-file missing-secret old-config truncated-archive corrupt-archive)
# The sum of all prices, which no good migration changes.
total_price=60

# Loads the images of db, app and migrate on all boards. They share one layer, but only the image of db
# declares a VOLUME.
load_images() {
  local root=$swarm_dir/image config
  install -D tests/long/revisions/programs/app.sh "$root/app"
  install -D tests/long/revisions/programs/total.sh "$root/www/cgi-bin/total"
  prepare_postgres
  config=$(jq '.config | del(.Volumes)' "$root.parts/config.json")
  rm -r "$root.parts"
  pack_image "$root" shop-app:local "$config" "$architecture"
  card_profile fast "${nodes[@]}"
  load_image "$root.tar"
  card_profile "${CARD:-a1}" "${nodes[@]}"
}

# usage: write_archive FOLDER
write_archive() {
  local root=$swarm_dir/web-image
  rm -rf "$root" "$root.parts"
  mkdir -p "$root"/{bin,www} "$1/images"
  cp /bin/busybox "$root/bin"
  ln -s busybox "$root/bin/sh"
  ln -s busybox "$root/bin/httpd"
  ln -s busybox "$root/bin/sleep"
  install tests/long/revisions/programs/web.sh "$root/web"
  echo "${next[revision]}" >"$root/image-revision"
  [ "${next[fault]}" != bad-image ] || touch "$root/bad-image"
  pack_image "$root" "shop-web:${next[tag]}" '{"Env": ["PATH=/bin"]}' "$architecture"
  mv "$root.tar" "$1/images/web.tar"
}

# A good migration is one transaction, and does nothing if it runs again. It fails on any schema but
# its own and the previous one. The damaging migration commits each statement, and fails at the end.
# The migration for a late crash only adds a row, so the previous revision can read its result.
print_migration() {
  local versions schema=${next[schema]}
  read -ra versions <<<"${next[migrations]}"
  if [ "$schema" = 1 ]; then
    cat <<SQL
BEGIN;
CREATE TABLE IF NOT EXISTS migrations AS SELECT 1 AS version;
CREATE TABLE IF NOT EXISTS products AS SELECT unnest(ARRAY[10, 20, $((total_price - 30))]) AS price_v1;
CREATE TABLE IF NOT EXISTS reports (revision integer PRIMARY KEY);
COMMIT;
SQL
  elif [ "${next[fault]}" = damaging-migration ]; then
    cat <<SQL
DELETE FROM tokens;
UPDATE products SET price_v${versions[-2]} = 0;
ALTER TABLE products RENAME price_v${versions[-2]} TO half_migrated;
SELECT pg_sleep(2);
SELECT 1 / 0;
SQL
  else
    cat <<SQL
SELECT max(version) <> $schema AS is_needed FROM migrations \\gset
\\if :is_needed
BEGIN;
ALTER TABLE products RENAME price_v${versions[-2]} TO price_v$schema;
INSERT INTO migrations VALUES ($schema);
COMMIT;
\\endif
SQL
  fi
  [ "${next[fault]}" != late-crashing-service ] || echo "INSERT INTO reports VALUES (${next[revision]}) ON CONFLICT DO NOTHING;"
}

# Prints a service that runs the small image.   usage: print_web_service NAME stateless|dependent [CRASH_AFTER]
print_web_service() {
  cat <<YAML
  $1:
    image: shop-web:${next[tag]}
    pull_policy: never
    command: /web
    restart: always
    stop_signal: SIGKILL
    environment: {SERVICE: $1, REVISION: ${next[revision]}, CRASH_AFTER: "${3:-}"}
    configs: [{source: shop, target: /shop.conf}]
    secrets: [token]
YAML
  [ "$2" = stateless ] || echo '    depends_on: {db: {condition: service_healthy}}'
}

# The services come last, so that a file that ends before one of them is still valid. The short interval
# lets the standby copy the data in the middle of a rollout.
print_compose_file() {
  cat <<YAML
name: shop
x-skep: {revision: ${next[revision]}}
configs:
  shop: {file: ./shop.conf}
  migration: {file: ./migration.sql}
secrets:
  token: {file: ./token}
volumes:
  data:
    x-skep:
      standby: {interval: 10s, failover_after: ${failover_after_seconds}s}
services:
  db:
    image: postgres:local
    pull_policy: never
    command: sh /server
    restart: always
    environment: {SERVICE: db, REVISION: ${next[db]}}
    ports: ["5432:5432"]
    volumes:
      - data:$pgdata
      - {type: bind, source: $shared, target: /shared, x-skep: {standby: false}}
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 5s, start_period: 2m, start_interval: 1s}
  migrate:
    image: shop-app:local
    pull_policy: never
    command: psql -h db -X -v ON_ERROR_STOP=1 -f /migration.sql
    restart: "no"
    environment: {SERVICE: migrate, REVISION: ${next[schema]}}
    configs: [{source: migration, target: /migration.sql}]
    depends_on: {db: {condition: service_healthy}}
  app:
    image: shop-app:local
    pull_policy: never
    command: /app
    restart: always
    stop_signal: SIGKILL
    environment: {SERVICE: app, REVISION: ${next[revision]}, SCHEMA: ${next[schema]}, FAULT: ${next[fault]}}
    ports: ["8080:8080"]
    healthcheck:
      {test: "wget -qO- http://127.0.0.1:8080/cgi-bin/total", interval: 10s, start_period: 2m, start_interval: 1s}
    configs: [{source: shop, target: /shop.conf}]
    secrets: [token]
    depends_on:
      db: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
YAML
  print_web_service web stateless
  [ "${next[worker]}" = absent ] || print_web_service worker "${next[worker]}"
  [ "${next[fault]}" != crashing-new-service ] || print_web_service reports stateless 1
  [ "${next[fault]}" != late-crashing-service ] || print_web_service reports dependent 1
}

# usage: write_folder FOLDER
write_folder() {
  local sums
  mkdir -p "$1"
  print_compose_file >"$1/compose.yaml"
  print_migration >"$1/migration.sql"
  echo "token-${next[revision]}" >"$1/token"
  echo "revision=${next[revision]}" >"$1/shop.conf"
  [ "${next[fault]}" = bad-config ] || echo port=8080 >>"$1/shop.conf"
  [ "${next[image]}" != "${next[revision]}" ] || write_archive "$1"
  sums=$(cd "$1" && find . -type f -printf '%P\0' | sort -z | xargs -0 sha256sum)
  echo "$sums" >"$1/SHA256SUMS"
}

# Only SHA256SUMS reveals the first and the third kind of damage. The others must be detected without it.
#   usage: damage_folder FOLDER DAMAGE
damage_folder() {
  local archive=$1/images/web.tar
  case $2 in
  truncated-compose-file) sed -i '/^  web:/,$d' "$1/compose.yaml" ;;
  missing-secret) rm "$1/token" "$1/SHA256SUMS" ;;
  old-config) sed -i 's/^revision=.*/revision=0/' "$1/shop.conf" ;;
  truncated-archive)
    truncate --no-create -s $(($(stat -c %s "$archive") / 2)) "$archive"
    rm "$1/SHA256SUMS"
    ;;
  corrupt-archive)
    echo damage | dd of="$archive" bs=1 seek=$(($(stat -c %s "$archive") / 2)) conv=notrunc status=none
    rm "$1/SHA256SUMS"
    ;;
  *) die "unknown damage '$2'" ;;
  esac
}
