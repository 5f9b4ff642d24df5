# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# All boards lose power. pi1 boots at once, pi2 after 40 s and pi3 after 90 s. Each gets its own tasks
# back, and PostgreSQL has every acknowledged row. The web servers are small, so that a lack of memory
# does not keep them from piling up on pi1.

deploy_databases
deploy_web 9 8
record_baseline

board_off 1 2 3
board_on 1
start=$SECONDS
sleep "$(duration 40 15)"
board_on 2
sleep $((start + $(duration 90 35) - SECONDS))
board_on 3
sleep 10

WAIT_SECONDS=150 expect_eventually "nodes are ready, and no extra task runs" has_settled
expect_equal "web tasks on each board" "$(placement web)" 3/3/3
expect_eventually "PostgreSQL and MQTT clients continue" clients_progress
wait_for_port 8080
verify_rows
