# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# PostgreSQL on pi2 has a standby with --failover-after 2m. The frames of pi2 are dropped for 3 to 5 s,
# five times. No failover could begin that early, so the database must never stop.
. tests/long/lib/standby.sh

has_restarted() { [ "$(postmaster_pid || echo "$1")" != "$1" ]; }

deploy_databases
pid=$(postmaster_pid)
on 1 volume standby add --node pi3 --failover-after 2m data
WAIT_SECONDS=180 wait_for "the first round" status_is State current
wait_for "the restart that turns the option on" has_restarted "$pid"
wait_for "the clients" clients_progress
record_connections

hiccups=0 stops=0
for seconds in $(duration '3 4 5 3 5' '3 5'); do
  pid=$(postmaster_pid)
  drop_out 2 "$seconds"
  sleep 5
  wait_for "the clients" clients_progress
  hiccups=$((hiccups + 1))
  [ "$(postmaster_pid)" = "$pid" ] || stops=$((stops + 1))
done

expect_equal "database stops in $hiccups hiccups" $stops 0
expect_same_connections
verify_rows
