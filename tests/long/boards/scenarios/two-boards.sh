# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# Two boards run a Compose project. PostgreSQL keeps its files in ./data on pi1, and has a client on pi2.
# The tasks and the client's connection survive drop-outs and a switch reboot. After a power cut, the
# database waits for its late board, and has every acknowledged row.

client_progresses() { files_grow "$shared/acknowledged"; }

reboot_switch() {
  switch_off
  sleep "$1"
  switch_on
}

# usage: check_outage NAME COMMAND…
check_outage() {
  local returned connections
  connections=$(db_connections)
  record_baseline
  "${@:2}"
  returned=$(now_ms)
  sleep 5
  WAIT_SECONDS=150 wait_for "the replacements or the originals to stop" has_settled
  WAIT_SECONDS=90 wait_for "the client" client_progresses
  expect_at_most "$1: ms until web serves" "$(recovery_ms 8080 "$returned")" 2000
  expect_equal "$1: original tasks stopped" "$(stopped_tasks)" 0
  expect_equal "$1: PostgreSQL reconnects" $(($(db_connections) - connections)) 0
}

at_home 1 'install -d -m 700 -o 999 app/data; cd app; cat >compose.yaml; skep compose up -d' <<YAML
services:
  db:
    image: postgres:local
    command: sh /server
    ports: ["5432:5432"]
    volumes: ["./data:$pgdata", {type: bind, source: $shared, target: /shared}]
  web:
    image: web:local
    ports: ["8080:8000"]
    environment: [START_SECONDS=20]
    deploy: {replicas: 2}
YAML
WAIT_SECONDS=180 wait_for PostgreSQL read_tokens
create_service_on 2 db-client --network app_default "${shared_mount[@]}" \
  --mount "src=db-client,dst=$pgdata" postgres:local sh /db-client.sh db /shared
wait_for "the client" client_progresses
start_requests 8080 1 2

check_outage "pi2 away for 4 s" drop_out 2 4
check_outage "pi1 away for $(duration 30 12) s" drop_out 1 "$(duration 30 12)"
check_outage "switch off" reboot_switch "$(duration 40 20)"

for late in 1 2; do
  board_off 1 2
  board_on $((3 - late))
  sleep "$(duration 40 10)"
  board_on $late
  WAIT_SECONDS=150 wait_for "the tasks" has_settled
  verify_rows
  expect_equal "power cut, pi$late late: web tasks on each board" "$(placement app_web)" 1/1/0
done
expect_equal "files in the home folder of pi2" "$(at_home 2 'ls -A' | wc -l)" 0
