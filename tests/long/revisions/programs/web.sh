#!/bin/sh
# The services without a database connection. They exit if their config or their image is bad.
set -eu
# shellcheck source=/dev/null
. /shop.conf
[ ! -e /bad-image ]
if [ -n "${CRASH_AFTER:-}" ]; then
  sleep "$CRASH_AFTER"
  exit 1
fi
exec httpd -f -p "${port:?}" -h /www
