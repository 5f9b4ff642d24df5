# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# Every board loses its carrier for 40 s. No board could hold all nine web servers. Afterwards the same
# tasks run, and PostgreSQL and Mosquitto have the same connections.

deploy_databases
deploy_web 9 80
start_requests 8080 1 2 3
record_baseline
record_connections

switch_off
sleep "$(duration 40 20)"
expect_equal "tasks started while the switch is off" "$(new_tasks)" 0
switch_on
returned=$(now_ms)
sleep 15
on 1 node ls || die "the manager does not respond after the switch has returned"

expect_same_connections
expect_eventually "nodes are ready, and no extra task runs" has_settled
expect_same_tasks
expect_equal "web tasks on each board" "$(placement web)" 3/3/3
expect_at_most "ms until web serves" "$(recovery_ms 8080 "$returned")" 2000
