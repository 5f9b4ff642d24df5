# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# A container without a limit leaks 1 MB a second on pi1, until the OOM killer ends it. Before that, the
# kernel evicts code from the page cache. A port of pi1 whose task runs on pi2 must keep responding.

leak_has_ended() { on 1 service ps --format '{{.CurrentState}}' leak | grep -q Failed; }
leak_has_exited() { are_gone "$leak_pid"; }

create_service_on 2 web -p 8080:8000 web:local
start_requests 8080 1
record_baseline
read_before=$(card_read_bytes 1)

# The leak starts 50 MB below the board's limit, which saves seven minutes.
create_service_on 1 leak --restart-condition none -e LEAK_MEGABYTES=1 \
  -e MEGABYTES=$(((board_memory_bytes >> 20) - $(anonymous_megabytes 1) - 50)) web:local
leak_pid=$(containers | awk '$1 == "pi1" { print $3 }')
# Polling the daemon would keep its code in memory.
WAIT_SECONDS=300 POLL_SECONDS=1 wait_for "the OOM kill" leak_has_exited
wait_for "the task to fail" leak_has_ended
on 1 service ps --no-trunc leak | grep -E '137|memory' || die "the leak did not end in an OOM kill"
wait_for "the port to respond" requests_succeed 8080

expect_at_most "longest stall of the port, ms" "$(longest_gap_ms 8080)" 1000
expect_same_tasks
record_figure "MB read from the card" $((($(card_read_bytes 1) - read_before) / 1000000))
record_figure "Down verdicts" "$(down_verdicts)"
