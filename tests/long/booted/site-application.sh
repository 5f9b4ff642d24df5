# shellcheck shell=bash disable=SC2154 # site.sh sets the shared variables.
# Builds the releases of the application in site.md. Each release writes to PostgreSQL by itself, so
# that the test only has to read. The application serves these pages on port 8080:
#
#   /cgi-bin/page?release   the release that responds
#   /cgi-bin/page?orders    a random ID that the first start stores, and that only lost data changes
#   /cgi-bin/page?starts    the release of each start so far, one to a line

# Pushes shop:RELEASE. A broken release drops a table, logs that, and exits.
#   usage: push_shop RELEASE working|broken
push_shop() {
  local root=$work/images/shop psql
  psql=$(find /usr/lib/postgresql -path '*/bin/psql' | sort -V | tail -n 1)
  install_programs "$root" "$psql"
  install -D -m 644 /dev/null "$root/www/health"
  install -D /dev/stdin "$root/www/cgi-bin/page" <<'SCRIPT'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
case $QUERY_STRING in
release) echo "$RELEASE" ;;
orders) psql -XAt -c 'SELECT item FROM orders' ;;
starts) psql -XAt -c 'SELECT release FROM starts ORDER BY id' ;;
esac
SCRIPT
  cat >"$root/server" <<'SCRIPT'
set -e
export PGHOST=db PGUSER=postgres PGCONNECT_TIMEOUT=20 PGPASSWORD="$(cat /run/secrets/db_password)"
until psql -X -c 'SELECT 1' >/dev/null; do sleep 5; done
psql -X -c "CREATE TABLE IF NOT EXISTS orders AS SELECT gen_random_uuid() AS item;
  CREATE TABLE IF NOT EXISTS starts (id serial, release integer);
  INSERT INTO starts (release) VALUES ($RELEASE)"
if [ "$KIND" = broken ]; then
  echo "release $RELEASE: $(psql -X -c 'DROP TABLE orders')"
  exit 1
fi
exec httpd -f -p 8080 -h /www
SCRIPT
  push_image "shop:$1" "$(jq -n --arg path "/bin:${psql%/*}" --arg release "$1" --arg kind "$2" \
    '{Cmd: ["sh", "/server"], StopSignal: "SIGKILL",
      Env: ["PATH=\($path)", "RELEASE=\($release)", "KIND=\($kind)"]}')"
}
