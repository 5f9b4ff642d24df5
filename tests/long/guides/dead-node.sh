# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests dead-node.md on two clusters: one with a standby, and one with only a backup.

prepare_database_on_pi2() {
  form_cluster
  deploy_shop
  eventually "the database runs" honey orders pi1
  open_guide dead-node
}

lose_pi2() {
  remove_machine pi2
  eventually "pi2 is down" Down status_of pi1 pi2
  run_block pi@pi1 'compose ps'
}

# usage: check_data_and_replace_pi2 EXPECTED_ROWS
check_data_and_replace_pi2() {
  run_block pi@pi1 'SELECT * FROM orders'
  expect "the database has the copied rows" "$1" orders pi1

  run_block pi@pi1 'node rm'
  new_pi pi4
  output=$(skep_on pi1 join-token manager) join_as_printed pi4
  open_guide dead-node
  run_block pi@pi1 'web=yes pi4'
  expect "the cluster has three managers again" 3 count_managers pi1
  expect "the project has one standby" Current skep_on pi1 volume standby ls --format '{{.State}}'
}

test_dead_node() {
  say "== with a standby"
  prepare_database_on_pi2
  run_block pi@pi1 'standby add --node pi3'
  sql pi1 "INSERT INTO orders VALUES ('wax')"
  # The guide promises every write that is older than this.
  sleep 90
  lose_pi2
  run_block pi@pi1 'volume promote' y
  expect "the database runs on pi3" pi3 nodes_of pi1 shop_db
  check_data_and_replace_pi2 'honey wax'
  remove_machines

  say "== without a standby"
  prepare_database_on_pi2
  run_block pi@pi1 'compose backup'
  sql pi1 "INSERT INTO orders VALUES ('wax')"
  lose_pi2
  run_block pi@pi1 'compose restore' y
  check_data_and_replace_pi2 honey
}
