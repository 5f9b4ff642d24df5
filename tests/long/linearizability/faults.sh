# shellcheck shell=bash disable=SC2034,SC2154 # Other files set and read variables.
# The faults. Each function fault_NAME injects one, keeps it for a while and repairs it.
# $leader is the leader, and $follower and $other are the followers in random order.

faults=(isolate_leader isolate_follower drop_to_leader drop_from_leader bridge pause_leader pause_follower
  kill_leader kill_all cut_one cut_two cut_all)

# Keeps a fault that leaves a quorum until the quorum has acknowledged writes, and then for 2 to 7 s.
# A manager that serves stale reads thus has newer values to miss.
hold_with_quorum() {
  wait_for_writes
  sleep $((2 + RANDOM % 6))
}

# --- Partitions ---

# Makes a node drop the packets from other nodes.   usage: drop_packets NODE SOURCE_NODE…
drop_packets() {
  local source
  in_netns "$1" nft 'add table ip partition; add chain ip partition input { type filter hook input priority -10; }'
  for source in "${@:2}"; do in_netns "$1" nft add rule ip partition input ip saddr "10.9.1.$source" counter drop; done
}

# Fails if no packet was dropped.
heal_partition() {
  local n rules=
  for n in "${nodes[@]}"; do
    rules+=$(in_netns "$n" nft 'add table ip partition' && in_netns "$n" nft list table ip partition)
    in_netns "$n" nft delete table ip partition
  done
  [[ $rules = *"counter packets "[1-9]* ]] || die "the partition has dropped no packet"
}

# usage: partition NODE OTHER_NODE…
partition() {
  local n
  drop_packets "$@"
  for n in "${@:2}"; do drop_packets "$n" "$1"; done
}

# This lasts long enough for the isolated leader to report that there is no leader.
fault_isolate_leader() {
  partition "$leader" "$follower" "$other"
  hold_with_quorum
  sleep 10
  heal_partition
}

fault_isolate_follower() {
  partition "$follower" "$leader" "$other"
  hold_with_quorum
  heal_partition
}

fault_drop_to_leader() {
  drop_packets "$leader" "$follower" "$other"
  hold_with_quorum
  heal_partition
}

fault_drop_from_leader() {
  drop_packets "$follower" "$leader"
  drop_packets "$other" "$leader"
  hold_with_quorum
  heal_partition
}

# Only $other reaches both of the other managers.
fault_bridge() {
  partition "$leader" "$follower"
  hold_with_quorum
  heal_partition
}

# --- Pauses ---

# The requests that arrive meanwhile wait in the socket's backlog, and the daemon serves them as it resumes.
pause_daemon() {
  kill -STOP "${swarm_pids[$1]}"
  hold_with_quorum
  kill -CONT "${swarm_pids[$1]}"
}

fault_pause_leader() { pause_daemon "$leader"; }

fault_pause_follower() { pause_daemon "$follower"; }

# --- Daemon kills ---

fault_kill_leader() {
  machine_kill "$leader" "${swarm_pids[leader]}"
  hold_with_quorum
  machine_start "$leader"
}

fault_kill_all() {
  local n
  {
    kill -KILL "${swarm_pids[@]}"
    wait "${swarm_pids[@]}" || :
  } 2>/dev/null
  for n in "$follower" "$other" "$leader"; do machine_start "$n"; done
}

# --- Power cuts ---

# The daemons are suspended first, so that they stop at one instant and cannot react to the loss of their
# disks. An unsynced write to the file `probe` shows later whether the page cache was lost.
cut_power() {
  local n pids=()
  for n; do pids+=("${swarm_pids[n]}"); done
  kill -STOP "${pids[@]}"
  for n; do
    echo cached 1<>"$swarm_dir/$n/data/probe"
    disk_shut_down "$n"
  done
  for n; do power_off "$n"; done 2>>"$swarm_dir/$1/log"
}

write_probe() {
  echo synced >"$swarm_dir/$1/data/probe"
  sync "$swarm_dir/$1/data/probe" "$swarm_dir/$1/data"
}

restore_power() {
  local n
  for n; do
    disk_boot "$n"
    [ "$(<"$swarm_dir/$n/data/probe")" != synced ] || count cache_losses
    write_probe "$n"
  done
}

fault_cut_one() {
  cut_power "$leader"
  hold_with_quorum
  restore_power "$leader"
}

# The leader and $follower may be the only ones with the last writes. The quorum returns without the leader,
# so those writes survive only if the follower has synced them.
fault_cut_two() {
  cut_power "$leader" "$follower"
  sleep $((RANDOM % 4))
  restore_power "$follower"
  hold_with_quorum
  restore_power "$leader"
}

fault_cut_all() {
  cut_power "$leader" "$follower" "$other"
  restore_power "$follower" "$other"
  wait_for_writes
  restore_power "$leader"
}
