# shellcheck shell=bash disable=SC2154 # nodes.sh and postgres.sh set variables.
# The workload and the targets of the two ten-minute scenarios.

floating_ip=10.9.1.50

# Deploys the services, and holds a PostgreSQL connection from the LAN through the floating IP.
prepare_endurance() {
  deploy_databases
  deploy_web 3 8
  on 1 update --floating-ip $floating_ip >/dev/null
  wait_for "the floating IP" port_serves "${floating_ip##*.}" 8080
  mkdir "$swarm_dir/lan"
  PATH=$postgres/bin:$PATH observe lan/errors \
    on_switch sh tests/long/boards/image/db-client.sh $floating_ip "$swarm_dir/lan"
  wait_for "the client on the LAN" files_grow "$swarm_dir/lan/acknowledged"
  record_baseline
  record_connections
}

run_endurance() {
  local start=$SECONDS
  run_commands_for "${FAULT_SECONDS:-$(duration 600 60)}"
  expect_at_most "elections in $((SECONDS - start)) s" "$(elections)" 2
  expect_no_failed_command
  expect_eventually "the client of the floating IP continues" files_grow "$swarm_dir/lan/acknowledged"
  expect_equal "reconnects through the floating IP" $(($(wc -l <"$swarm_dir/lan/db-connections") - 1)) 0
  expect_same_tasks
  expect_same_connections
  record_figure "Down verdicts" "$(down_verdicts)"
}
