# shellcheck shell=bash disable=SC2154 # scenario.sh and nodes.sh set variables.
# Compares the figures of a scenario with their targets, and appends them to the file $figures.
# A scenario continues after a missed target, and fails at its end.

missed_targets=0

# Prints the first duration, or the second one if SHORT is set.   usage: duration FULL SHORT
duration() { if [ -n "${SHORT:-}" ]; then echo "$2"; else echo "$1"; fi; }

# usage: record_figure NAME VALUE [TARGET ok|MISSED]
record_figure() {
  printf '%-14s %-14s %-50s %8s %8s  %s\n' "$scenario" "$topology" "$1" "$2" "${3:-}" "${4:-}" | tee -a "$figures"
  [ "${4:-}" != MISSED ] || missed_targets=$((missed_targets + 1))
}

# A value that is no number misses the target.   usage: expect_at_most NAME VALUE LIMIT
expect_at_most() {
  local verdict=MISSED
  if [[ $2 =~ ^[0-9]+$ ]] && [ "$2" -le "$3" ]; then verdict=ok; fi
  record_figure "$1" "$2" "<= $3" $verdict
}

# usage: expect_equal NAME VALUE EXPECTED
expect_equal() {
  local verdict=MISSED
  [ "$2" != "$3" ] || verdict=ok
  record_figure "$1" "$2" "$3" $verdict
}

# Polls for up to a minute, or WAIT_SECONDS.   usage: expect_eventually NAME COMMAND…
expect_eventually() { expect_equal "$1" "$(poll "${@:2}" && echo yes || echo no)" yes; }

# Reads the lines of try_command from $swarm_dir/commands.
expect_no_failed_command() {
  local log=$swarm_dir/commands
  [ -s "$log" ] || die "no command ran"
  ! grep -v '^ok ' "$log" >&2 || :
  expect_equal "failed commands, of $(wc -l <"$log")${1:+, $1}" "$(grep -vc '^ok ' "$log")" 0
}

expect_same_tasks() { expect_equal "original tasks stopped" "$(stopped_tasks)" 0; }

# Records the counts for expect_same_connections.
record_connections() { baseline_db=$(db_connections) baseline_mqtt=$(mqtt_connections); }

# A broken connection may show only once the client continues.
expect_same_connections() {
  WAIT_SECONDS=90 expect_eventually "PostgreSQL and MQTT clients continue" clients_progress
  expect_equal "PostgreSQL reconnects" $(($(db_connections) - baseline_db)) 0
  expect_equal "MQTT reconnects" $(($(mqtt_connections) - baseline_mqtt)) 0
}
