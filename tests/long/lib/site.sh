# shellcheck shell=bash disable=SC2034,SC2154 # Other files set and read variables.
# A site on emulated boards: cards with one site file, the cluster's health, and a client that inserts
# rows into PostgreSQL through the floating IP. Source this after tests/lib/nodes.sh.

. tests/long/boards/lib/boards.sh
need_packages dnsmasq:dnsmasq-base

# A failover may lose the writes of this period.
lost_ms_max=90000
floating_ip=10.9.1.50
client_node=${floating_ip##*.}
# The daemons' --replace-after. If this is empty, they use their default.
replace_after=

# --- Boards ---

create_card_image() {
  local config=$swarm_dir/card-files/etc
  card_files_create
  mkdir "$config"
  echo '{}' >"$config/daemon.json"
  "$SKEP" site-key --managers 3 >"$config/site"
}

# The daemon rereads the file all the time, so it must never be empty.   usage: set_clock_offset NODE SECONDS
set_clock_offset() {
  echo "$2" >"$swarm_dir/$1/clock-offset.new"
  mv "$swarm_dir/$1/clock-offset"{.new,}
}

# Sets the arguments for the next start of a board's daemon.
set_daemon_options() {
  swarm_options=(--config-file "$swarm_dir/$1/data/etc/daemon.json" --clock-offset "$swarm_dir/$1/clock-offset")
  [ -z "$replace_after" ] || swarm_options+=(--replace-after "$replace_after")
}

insert_fresh_card() {
  mkdir -p "$swarm_dir/$1/data"
  card_create "$1"
  card_profile "${CARD:-a1}" "$1"
}

boot() {
  set_daemon_options "$1"
  board_on "$1"
}

# Prints the boards other than these.   usage: boards_except NODE…
boards_except() {
  local n
  for n in "${nodes[@]}"; do [[ " $* " = *" $n "* ]] || echo "$n"; done
}

# The libraries act on the boards in `nodes` and `managers`.   usage: set_boards NODE…
set_boards() { nodes=("$@") managers=("$@"); }

# Creates the network and the card image. Boards 1 to 3 make up the site.   usage: prepare_site BOARD_COUNT
prepare_site() {
  prepare_nodes "$1" "$SKEP"
  set_boards 1 2 3
  home_create
  switch_configure
  start_name_server
  create_card_image
}

# --- The state of the cluster ---

# Runs the CLI on the first board in `nodes`.
on_manager() { on "${nodes[0]}" "$@"; }

node_id() { api_of "$1" /info | jq -er '.Swarm.NodeID | select(. != "")'; }

# The cluster's nodes are exactly the running boards, and each is a Ready manager. This compares IDs,
# because a fresh card can have the host name and address of the destroyed one.
has_three_ready_managers() {
  local n id expected=() actual
  actual=$(api_of "${nodes[0]}" /nodes |
    jq -r '.[] | "\(.ID) \(.Status.State) \(.Spec.Role) \(.ManagerStatus.Reachability)"' | sort) || return
  for n in "${nodes[@]}"; do
    id=$(node_id "$n") || return
    expected+=("$id ready manager reachable")
  done
  [ "$actual" = "$(printf '%s\n' "${expected[@]}" | sort)" ]
}

# Prints the board that has the only standby. Fails unless that standby is Current.
standby_board() {
  local list n
  list=$(on_manager volume standby ls --format '{{.NodeID}} {{.State}}') || return
  for n in "${nodes[@]}"; do [ "$list" != "$(node_id "$n") Current" ] || echo "$n"; done | grep .
}

# Prints the board on which the PostgreSQL process runs.
holder_board() {
  local pid n
  pid=$(postmaster_pid) || return
  for n in "${nodes[@]}"; do ! grep -q "/$(cgroup_name "$n")/" "/proc/$pid/cgroup" || echo "$n"; done | grep .
}

is_healthy() { has_three_ready_managers && standby_board && on_manager check --cluster --strict; }

wait_until_healthy() {
  local POLL_SECONDS=1 WAIT_SECONDS=300
  wait_for "exactly three nodes, all Ready managers" has_three_ready_managers
  wait_for "a Current standby" standby_board
  wait_for "the strict cluster check to pass" is_healthy
}

# --- PostgreSQL and its client ---

# Loads the image of PostgreSQL on all boards, and sets the floating IP.
prepare_postgres() {
  card_profile fast "${nodes[@]}"
  load_postgres_image
  card_profile "${CARD:-a1}" "${nodes[@]}"
  on_manager update --floating-ip $floating_ip >/dev/null
}

# Runs SQL from the LAN, and prints the rows.   usage: query SQL
query() { on_switch timeout 5 "$postgres/bin/psql" -h $floating_ip -U postgres -XqAt -c "$1"; }

# Inserts about two rows a second. Appends "MILLISECONDS TOKEN" to $shared/history for each
# acknowledged row, and the token to the file that verify_rows reads.
run_client() {
  local token
  while sleep 0.5; do
    token=$(query 'INSERT INTO tokens DEFAULT VALUES RETURNING token') || continue
    echo "$(now_ms) $token" >>"$shared/history"
    echo "$token" >>"$shared/acknowledged"
  done
}

start_client() { observe client-errors run_client; }

# Moves the rows that PostgreSQL lacks from the client's files to $swarm_dir/lost, so that later checks
# require all other rows. Stops all observers, and starts the client again.
collect_lost_rows() {
  local lost=$swarm_dir/lost kept=$swarm_dir/kept
  wait_for "the client to insert" has_grown $(($(wc -l <"$shared/acknowledged") + 2))
  stop_observers
  wait_for "the rows" read_tokens
  : >"$lost"
  awk -v lost="$lost" 'FILENAME == ARGV[1] { stored[$1]; next } $2 in stored { print; next } { print >lost }' \
    "$swarm_dir/stored" "$shared/history" >"$kept"
  cp "$kept" "$shared/history"
  cut -d ' ' -f 2 "$kept" >"$shared/acknowledged"
  start_client
}
