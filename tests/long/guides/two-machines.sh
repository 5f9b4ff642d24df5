# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests two-machines.md: with two managers, with a third board, and with a manager and a worker.

local_sql() { skep_on "$1" compose -p shop exec -T db psql -U postgres -qAt -c "$2"; }

items() { local_sql "$1" "SELECT string_agg(item, ' ' ORDER BY item) FROM orders"; }

switch_on() { power_on "$1" && start_daemon "$1"; }

set_up_two_machines() {
  new_pi pi1
  new_pi pi2
  open_guide two-machines
  run_block pi@pi1 'skep init'
  output=$(grep 'skep join --token' <<<"$output" | tail -n 1) join_as_printed pi2
  save_block pi@pi1 shop/compose.yaml 'image: postgres'
  # Unlike the official image, the test's does not start as root to change the owner.
  as root@pi1 'install -d -o 999 /home/pi/shop/data'
  run_block pi@pi1 'CREATE TABLE'
}

# usage: take_over_and_return TEXT_OF_THE_BLOCK
take_over_and_return() {
  power_off pi1
  run_block pi@pi2 "$1" y
  printed 'Writes after .* are lost'
  run_block pi@pi2 'compose checkout'
  local_sql pi2 "INSERT INTO orders VALUES ('wax')"
  switch_on pi1
  eventually "pi1 is the standby" 'pi1 Current' standby_of pi2
  eventually "pi1 keeps its old files" 1 as pi@pi1 'ls shop | grep -c ^data.replaced-'
}

test_two_machines() {
  say "== two managers"
  set_up_two_machines
  take_over_and_return 'takeover    #'
  eventually "pi1 is a manager again" 2 count_managers pi1

  run_block pi@pi1 'compose move' y
  eventually "the move back has lost nothing" 'honey wax' items pi1
  eventually "pi2 is the standby again" 'pi2 Current' standby_of pi1

  skep_on pi1 compose -p shop move --force pi2
  eventually "the database runs on pi2" 'honey wax' items pi2
  local_sql pi2 "INSERT INTO orders VALUES ('pollen')"
  run_block pi@pi1 --move-volumes
  eventually "pi1 leads alone" 1 count_managers pi1
  power_off pi2
  eventually "the drain has lost nothing" 'honey pollen wax' items pi1
  switch_on pi2
  run_block pi@pi1 '--availability active'
  eventually "pi2 is a manager again" 2 count_managers pi1

  say "== a third board"
  new_pi pi3
  output=$(skep_on pi1 join-token manager) join_as_printed pi3
  open_guide two-machines
  run_block pi@pi1 --failover-after
  eventually "there are three managers" 3 count_managers pi1
  eventually "the standby can fail over" Current skep_on pi1 volume standby ls --format '{{.State}}{{.Problem}}'
  power_off pi1
  sleep 120
  eventually "the database fails over" 'honey pollen wax' items pi2
  remove_machines

  say "== a manager and a worker"
  set_up_two_machines
  skep_on pi1 node demote pi2
  eventually "pi2 is a worker" false skep_on pi2 info --format '{{.Swarm.ControlAvailable}}'
  as pi@pi1 'openssl rand -hex 16 >passphrase'
  run_block pi@pi1 'skep backup'
  as root@pi1 'tar -C /home/pi -c passphrase swarm.skep' | as pi@pi2 'tar -x'
  take_over_and_return 'takeover --passphrase-file'
  expect "the survivor keeps its writes" 'honey wax' items pi2
}
