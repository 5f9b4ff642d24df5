# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Faults of the boards' network. The switch is the bridge br0, and board N is on its port pN.

switch_link() { ip -n "${swarm_ns}b" link "$@"; }

# Gives the switch the address from which clients connect. Without a fixed MAC address, a bridge
# changes it when a port leaves.
switch_configure() {
  switch_link set br0 address 02:00:0a:09:01:fe
  ip -n "${swarm_ns}b" address add 10.9.1.254/24 dev br0
  # The kernel would otherwise respond to ARP on a port that has left the bridge.
  on_switch sysctl -q net.ipv4.conf.all.arp_ignore=1
}

# The cluster check queries the name server that isolate.sh has put into /etc/resolv.conf.
start_name_server() {
  ip -n "${swarm_ns}b" address add 198.51.100.53/32 dev br0
  nsenter "--net=/run/netns/${swarm_ns}b" dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts \
    --local=/#/ 2>"$swarm_dir/dnsmasq.log" &
}

# Drops all frames of a board, which keeps its carrier.   usage: drop_out NODE SECONDS
drop_out() {
  switch_link set "p$1" nomaster
  sleep "$2"
  switch_link set "p$1" master br0
}

# Every board loses its carrier.
switch_off() {
  local n
  for n in "${nodes[@]}"; do machine_cut "$n"; done
}

switch_on() {
  local n
  for n in "${nodes[@]}"; do machine_plug "$n"; done
}

# Connects a board through power_saving.py: br0, lanN, the relay, stationN, the bridge wifiN, pN.
# drop_out and board_off need the direct connection, which power_saving_off restores.
power_saving_on() {
  nsenter "--net=/run/netns/${swarm_ns}b" python3 -S tests/long/boards/lib/power_saving.py "lan$1" "station$1" &
  echo $! >"$swarm_dir/$1/relay.pid"
  wait_for "the relay of pi$1" switch_link show "station$1"
  switch_link add "wifi$1" up type bridge
  switch_link set "lan$1" up master br0
  switch_link set "station$1" up master "wifi$1"
  switch_link set "p$1" master "wifi$1"
}

power_saving_off() {
  switch_link set "p$1" master br0
  kill "$(<"$swarm_dir/$1/relay.pid")"
  switch_link del "wifi$1"
}
