# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Two or three emulated boards, piN at 10.9.1.N, each with 512 MB, half a core and an SD card.
# Source this after tests/lib/nodes.sh; it loads the rest of this directory.
# SKEP names a binary instead of a release build. CARD selects a profile of card.py (default: a1).

need_skep release
. tests/long/lib/disks.sh
. tests/long/lib/postgres.sh
. tests/long/boards/lib/cards.sh
. tests/long/boards/lib/cgroups.sh
. tests/long/boards/lib/home.sh
. tests/long/boards/lib/links.sh
. tests/long/boards/lib/services.sh
. tests/long/boards/lib/observe.sh

# Starts the boards as a swarm that pi1 leads, with the images of services.sh on each.
#   usage: start_boards one-manager|three-managers|one-worker|two-managers
start_boards() {
  local n roles
  case $1 in
  one-manager) roles=(worker worker) managers=(1) ;;
  three-managers) roles=(manager manager) managers=(1 2 3) ;;
  one-worker) roles=(worker) managers=(1) ;;
  two-managers) roles=(manager) managers=(1 2) ;;
  *) die "unknown topology '$1': use one-manager, three-managers, one-worker or two-managers" ;;
  esac
  start_nodes $((1 + ${#roles[@]}))
  # shellcheck disable=SC2034 # postgres.sh reads it.
  client_node=${nodes[-1]}
  home_create
  switch_configure
  for n in "${nodes[@]}"; do
    power_off "$n"
    find "$swarm_dir/$n/data" -mindepth 1 -delete
    card_create "$n"
    board_on "$n"
  done
  load_board_images
  for n in "${nodes[@]}"; do card_sync "$n"; done
  swarm_init "${roles[@]}"
  card_profile "${CARD:-a1}" "${nodes[@]}"
}

# start_nodes starts each daemon once before its card exists.
run_daemon() {
  local bin=$swarm_dir/$1/data/bin
  [ -e "$bin" ] || exec_on "$1" "$swarm_binary" "${@:2}"
  cgroup_enter "$1"
  PATH=$bin:$PATH exec_at_home "$1" "$bin/skep" "${@:2}"
}

board_is_on() { [ -e "/run/netns/$swarm_ns$1" ]; }

board_on() {
  card_mount "$1"
  power_on "$1"
}

# Cuts the power of boards at the same moment. Their unflushed writes are lost.   usage: board_off NODE…
board_off() {
  local n
  for n; do machine_cut "$n"; done
  for n; do disk_shut_down "$n"; done
  for n; do
    card_reset_dirty_limit "$n"
    # The daemon must not pause a container again.
    kill -STOP "${swarm_pids[n]}" 2>/dev/null || :
    cgroup_thaw "$n"
    power_off "$n"
    cgroup_remove "$n"
  done
}

# Replaces the version in disks.sh, because board_off must remove a board's cgroups and its dirty limit.
stop_services() { :; }

stop_nodes() {
  local n
  stop_services
  stop_observers
  card_profile fast "${nodes[@]}"
  for n in "${nodes[@]}"; do
    ! board_is_on "$n" || board_off "$n"
    card_remove "$n"
  done
  ip netns del "${swarm_ns}b"
  home_remove
}

print_diagnostics() {
  local n
  for n in "${nodes[@]}"; do card_reset_dirty_limit "$n"; done
  print_cluster
}

print_cluster() {
  local n
  for n in "${managers[@]}"; do
    board_is_on "$n" || continue
    on "$n" node ls && on "$n" node ps --no-trunc "${nodes[@]/#/pi}"
    return
  done
}
