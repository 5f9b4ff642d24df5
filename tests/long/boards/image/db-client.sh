# shellcheck shell=sh
# Inserts a row each second over one connection, and logs each connection attempt.
#   usage: db-client.sh HOST LOG_DIRECTORY
trap 'exit 0' INT TERM
while :; do
  echo connecting >>"$2/db-connections"
  printf '%s\n' 'INSERT INTO tokens DEFAULT VALUES RETURNING token \watch 1' |
    psql -h "$1" -U postgres -XqAt >>"$2/acknowledged" &
  wait
  sleep 1
done
