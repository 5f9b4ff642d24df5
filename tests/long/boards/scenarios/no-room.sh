# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# pi3 dies, and its two tasks of 180 MB fit on neither survivor. The survivors keep serving, and
# `service ps` says why the replacements wait. They start when pi3 returns.

waiting_for_memory() {
  on 1 service ps --no-trunc --filter desired-state=running --format '{{.CurrentState}} {{.Error}}' web |
    grep -ci '^Pending.*memory'
}

is_spread() { [ "$(placement web)" = 2/2/2 ]; }

deploy_web 6 180
start_requests 8080 1 2
# Nodes need time to report the memory that their tasks use.
sleep 30

record_baseline
sed -i '/^pi3 /d' "$swarm_dir/baseline"
died=$(now_ms)
board_off 3
sleep "$(duration 45 20)"

expect_same_tasks
expect_equal "replacements started" "$(new_tasks)" 0
expect_equal "failed requests, from 3 s after the death" "$(failed_requests 8080 $((died + 3000)))" 0
expect_equal "tasks that say that they wait for memory" "$(waiting_for_memory)" 2
on 1 service ps --no-trunc web || :

board_on 3
expect_eventually "two tasks on each board after pi3 returns" is_spread
