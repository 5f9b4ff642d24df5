# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests first-cluster.md. The other guides start from the cluster that these functions build.

# Starts a blank machine and installs skep.
new_pi() {
  new_machine "$1"
  open_guide first-cluster
  run_block "pi@$1" 'cmdline.txt'
  run_block "pi@$1" 'install.sh'
}

# Runs the join command that the last block printed.
join_as_printed() {
  local command
  command=$(grep -o 'skep join --token .*' <<<"$output") || die "$block_name prints no join command: $output"
  as "pi@$1" "sudo $command"
}

form_cluster() {
  local name
  for name in pi1 pi2 pi3; do new_pi $name; done
  run_block pi@pi1 'skep init'
  # shellcheck disable=SC2034 # substitute reads it.
  join_token=$(grep -o 'SWMTKN-[^ ]*' <<<"$output" | tail -n 1)
  for name in pi2 pi3; do run_block pi@$name 'skep join --token'; done
  run_block pi@pi1 'check --cluster'
}

deploy_shop() {
  open_guide first-cluster
  run_block pi@pi1 'mkdir ~/shop'
  save_block pi@pi1 shop/compose.yaml 'image: postgres'
  run_block pi@pi1 'compose up'
  run_block pi@pi1 'compose move'
}

# Prints the nodes that run a service, without duplicates.   usage: nodes_of MANAGER SERVICE
nodes_of() { skep_on "$1" service ps -f desired-state=running --format '{{.Node}}' "$2" | sort -u | xargs; }

replicas_of() { skep_on "$1" service ls -f "name=$2" --format '{{.Replicas}}'; }

status_of() { skep_on "$1" node ls -f "name=$2" --format '{{.Status}}'; }

count_managers() { skep_on "$1" node ls --format '{{.Status}} {{.ManagerStatus}}' | grep -cE 'Ready (Leader|Reachable)'; }

# Prints a node of the three that is not the given one.
other_node() { if [ "$1" = pi1 ]; then echo pi2; else echo pi1; fi; }

# Logs in to the database with the password in its secret.   usage: sql MANAGER STATEMENT
sql() {
  # shellcheck disable=SC2016 # The container's shell expands the command.
  skep_on "$1" compose -p shop exec -T db sh -c \
    'PGPASSWORD=$(cat /run/secrets/password) psql -h db -U postgres -qAt -c "$0"' "$2"
}

orders() { sql "$1" "SELECT string_agg(item, ' ' ORDER BY item) FROM orders"; }

fetch() { curl -fsS --noproxy '*' --max-time 5 "$@"; }

# Prints the memory limit of the cgroup of one replica of a service.   usage: memory_limit NODE SERVICE
memory_limit() {
  local id
  id=$(skep_on "$1" service ps -q --no-trunc -f desired-state=running "$2" | tail -n 1)
  find /sys/fs/cgroup -ignore_readdir_race -path "*$id*" \( -name memory.max -o -name memory.limit_in_bytes \) \
    -exec cat {} +
}

test_first_cluster() {
  form_cluster
  expect "the kernel's command line is one line" 'console=tty1 rootwait cgroup_enable=memory' \
    as pi@pi1 'cat /boot/firmware/cmdline.txt'
  expect "all nodes are managers" 3 count_managers pi1

  run_block pi@pi1 'service create'
  run_block pi@pi1 'service ls'
  expect "the constraint keeps the replicas off pi1" 'pi2 pi3' nodes_of pi1 hello
  expect "the kernel has the memory limit" $((32 << 20)) memory_limit pi1 hello

  deploy_shop
  expect "the database has moved" pi2 nodes_of pi1 shop_db
  eventually "the database has the row" honey orders pi1

  power_off pi2
  eventually "the unplugged node is down" Down status_of pi1 pi2
  eventually "hello has all replicas again" 4/4 replicas_of pi1 hello
  eventually "shop_web has all replicas again" 2/2 replicas_of pi1 shop_web
  eventually "the site responds" 'Welcome to nginx!' fetch "http://${addresses[pi1]}:8000/"
  run_block pi@pi1 'compose ps'
  expect "the database waits" 0/1 replicas_of pi1 shop_db

  power_on pi2
  start_daemon pi2
  eventually "the database resumes with its row" honey orders pi1

  eventually "the node is a manager again" 3 count_managers pi1
  power_off pi3
  eventually "replacements obey the constraint" pi2 nodes_of pi1 hello
  eventually "hello has all replicas on one node" 4/4 replicas_of pi1 hello
}
