#!/bin/sh
# The test application. Serves $NAME on port 80, and records starts and signals in /data/events.
record() {
  echo "$1"
  [ ! -w /data ] || echo "${PREFIX:-}$1" >>/data/events
}
trap 'record TERM; [ -n "${IGNORE_TERM:-}" ] || exit 0' TERM
trap 'record USR1; exit 0' USR1
[ ! -w /www ] || echo "${NAME:-app}" >/www/index.html
record start
httpd -f -p 0.0.0.0:80 -h /www &
sleep 86400 &
while :; do wait; done
