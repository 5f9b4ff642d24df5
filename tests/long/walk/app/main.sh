#!/bin/sh
# The application of the walk. With /data, it first migrates that. A broken image damages the data, and a
# crashing one does not start at all.
[ ! -e /crashing ] && [ -s /run/secrets/token ] || exit 1
version=$(cat /version)
if [ -d /data ]; then
  if [ -e /broken ]; then
    echo "the broken version $version has run" >>/data/faults
    exit 1
  fi
  last=$(sort -n /data/versions | tail -n 1)
  [ "$version" -ge "${last:-0}" ] || echo "version $version has run on the data of $last" >>/data/faults
  # The volume and the rows share an ID, so that an empty volume is a fault.
  if [ ! -s /data/id ]; then
    cat /proc/sys/kernel/random/uuid >/uploads/id
    sync /uploads/id /uploads
    cat /uploads/id >/data/id
  fi
  [ "$(cat /uploads/id)" = "$(cat /data/id)" ] || echo "the volume does not belong to the rows" >>/data/faults
  echo "$version" >>/data/versions
  touch /data/faults
  sync /data/id /data/versions /data/faults /data
  trap '/store stop; exit 0' TERM
  /store start || exit 1
else
  trap 'exit 0' TERM
fi
echo "version $version, edit $EDIT, file $(cat /app.conf 2>/dev/null || echo "$EDIT")" >/www/state
httpd -f -p 80 -h /www &
wait
