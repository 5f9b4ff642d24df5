# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests the README's path from two blank machines to a takeover.

test_readme() {
  local name
  open_guide readme
  # The stage `clone` runs this block.
  take_block tests/demo.sh
  for name in pi1 pi2; do
    new_machine $name
    run_block pi@$name install.sh
  done
  run_block pi@pi1 'skep init'
  # shellcheck disable=SC2034 # substitute reads it.
  join_token=$(grep -o 'SWMTKN-[^ ]*' <<<"$output" | tail -n 1)
  run_block pi@pi2 'skep join --token'
  run_block pi@pi1 'service create'

  as pi@pi1 'mkdir shop'
  save_block pi@pi1 shop/compose.yaml 'image: postgres'
  # Unlike the official image, the test's does not start as root to change the owner.
  as root@pi1 'install -d -o 999 /home/pi/shop/data'
  run_block pi@pi1 'standby add'
  local_sql pi1 "CREATE TABLE orders (item text); INSERT INTO orders VALUES ('honey')"
  # The README promises every write that is older than this.
  sleep 90

  power_off pi1
  run_block pi@pi2 takeover y
  run_block pi@pi2 'compose checkout'
  expect "the site responds" 'Welcome to nginx!' fetch "http://${addresses[pi2]}:8000/"
  eventually "pi2 has the row" honey items pi2
  switch_on pi1
  eventually "pi1 is the standby" 'pi1 Current' standby_of pi2
}
