# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# No fault. The emulation itself must cause none of the harm that the other scenarios look for.

deploy_databases
deploy_web 9 80
start_requests 8080 1 2 3
record_baseline
record_connections
run_commands_for "$(duration 60 15)"

expect_equal "Down verdicts" "$(down_verdicts)" 0
expect_equal elections "$(elections)" 0
expect_same_tasks
expect_equal "failed requests" "$(failed_requests 8080)" 0
expect_no_failed_command
expect_same_connections
