#!/bin/sh -e
# Keeps the rows in PostgreSQL.   usage: /store start|stop|rows|add ROW
as_postgres() { start-stop-daemon --start --chuid 999 --pidfile /none --exec "/postgres/bin/$1" -- "$2" "$3" "$4" "$5"; }

query() { /postgres/bin/psql -h 127.0.0.1 -U postgres -XqAt -c "$1"; }

create_database() {
  rm -rf /data/postgres.new
  mkdir /data/postgres.new
  chown 999 /data/postgres.new
  as_postgres initdb --no-locale --auth=trust --wal-segsize=1 /data/postgres.new
  echo 'CREATE TABLE rows (number bigint)' | as_postgres postgres --single -D /data/postgres.new postgres
  printf '%s\n' "unix_socket_directories = ''" 'shared_buffers = 16MB' >>/data/postgres.new/postgresql.conf
  sync /data/postgres.new/postgresql.conf
  mv /data/postgres.new /data/postgres
  sync /data
}

case $1 in
start)
  [ -d /data/postgres ] || create_database
  as_postgres pg_ctl start --timeout=300 -D /data/postgres
  ;;
stop) as_postgres pg_ctl stop --mode=fast -D /data/postgres ;;
add) query "INSERT INTO rows VALUES ($2)" ;;
rows) query 'SELECT number FROM rows' ;;
esac
