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
# It never becomes healthy, so the project stays closed and the rollback restores the data.
[ "$FAULT" != crashing-app ] || exit 1
exec httpd -f -p "${port:?}" -h /www
