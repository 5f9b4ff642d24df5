#!/bin/sh
# The application. It exits unless its config is valid and the database has exactly its schema version.
set -eu
# shellcheck source=/dev/null
. /shop.conf
until found=$(psql -h db -XqAt -c 'SELECT max(version) FROM migrations'); do sleep 0.5; done
if [ "$found" != "$SCHEMA" ]; then
  echo "the database has schema version $found, but this release needs $SCHEMA" >&2
  exit 1
fi
if [ -n "${CRASH_AFTER:-}" ]; then
  timeout "$CRASH_AFTER" httpd -f -p "${port:?}" -h /www || :
  exit 1
fi
exec httpd -f -p "${port:?}" -h /www
