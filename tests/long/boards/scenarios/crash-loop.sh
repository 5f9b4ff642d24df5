# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# A Compose service on pi2 crashes every 12 s: it runs for 11 s, and Compose restarts it after 1 s.
# Its restarts back off. The writes of a day are those of the first ten crashes, plus the last one at its
# pace. They must stay below 400 MB at the block layer of pi2. The other cards show the Raft log's cost.

has_started() { [ "$(count_events 2 '.Type == "container" and .Action == "start"')" -ge "$1" ]; }

# Waits until the task of a given start has run for a while, and prints the time and each card's writes.
sample_after_start() {
  local n
  WAIT_SECONDS=600 POLL_SECONDS=0.5 wait_for "start $1" has_started "$1"
  sleep 3
  for n in "${nodes[@]}"; do card_sync "$n"; done
  echo "$(now_ms) $(card_written_bytes 1) $(card_written_bytes 2) $(card_written_bytes 3)"
}

on 1 compose -p crash -f - up -d <<'YAML'
services:
  app:
    image: web:local
    command: [sh, -c, 'echo started; sleep 11; exit 1']
    restart: always
    deploy: {placement: {constraints: [node.hostname == pi2]}}
YAML

crashes=$(duration 10 3)
first=$(sample_after_start 2)
previous=$(sample_after_start $((1 + crashes)))
last=$(sample_after_start $((2 + crashes)))
read -ra first <<<"$first"
read -ra previous <<<"$previous"
read -ra last <<<"$last"
interval=$((last[0] - previous[0]))
record_figure "ms between the last two crashes" $interval
megabytes_a_day() {
  echo $(((last[$1] - first[$1] + (last[$1] - previous[$1]) * 86400000 / interval) / 1000000))
}
expect_at_most "MB a day on the card of pi2" "$(megabytes_a_day 2)" 400
for n in 1 3; do record_figure "MB a day on the card of pi$n" "$(megabytes_a_day $n)"; done
