# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests dead-node.md on two clusters: one with a standby, and one with only an export.

prepare_database_on_pi2() {
  form_cluster
  deploy_shop
  [ "$(nodes_of pi1 shop_db)" = pi2 ] || skep_on pi1 volume move shop_data pi2 >/dev/null
  eventually "the database runs" honey orders pi1
  open_guide dead-node
}

lose_pi2() {
  remove_machine pi2
  eventually "pi2 is down" Down status_of pi1 pi2
  run_block pi@pi1 'service ps'
  printed 'volume "shop_data" is on pi2, which is down'
}

# usage: check_data_and_replace_pi2 EXPECTED_ROWS
check_data_and_replace_pi2() {
  local removal_output
  run_block pi@pi1 'SELECT * FROM orders'
  printed honey
  expect "the database has the copied rows" "$1" orders pi1
  expect "the database runs on pi3" pi3 nodes_of pi1 shop_db

  run_block pi@pi1 'node rm'
  removal_output=$output
  new_pi pi4
  output=$removal_output join_as_printed pi4
  open_guide dead-node
  run_block pi@pi1 '--node pi4'
  expect "the cluster has three managers again" 3 count_managers pi1
  expect "pi4 is the only standby" 'pi4 Current' standby_of pi1
}

test_dead_node() {
  say "== with a standby"
  prepare_database_on_pi2
  run_block pi@pi1 'standby add --node pi3'
  sql pi1 "INSERT INTO orders VALUES ('wax')"
  # The guide promises every write that is older than the interval of one minute.
  sleep 65
  lose_pi2
  run_block pi@pi1 'volume promote' y
  check_data_and_replace_pi2 'honey wax'
  remove_machines

  say "== without a standby"
  prepare_database_on_pi2
  run_block pi@pi1 'volume export'
  sql pi1 "INSERT INTO orders VALUES ('wax')"
  lose_pi2
  run_block pi@pi1 'volume import' y
  check_data_and_replace_pi2 honey
}
