# shellcheck shell=bash disable=SC2154 # tests/lib/nodes.sh sets the variables.
# Puts each node behind 1:1 NAT, as on AWS or Oracle Cloud. Source this after tests/lib/nodes.sh.
#
# Node N has only the private address 10.9.N.2, which no other node can reach. The switch's namespace is
# a router that translates it to and from 203.0.113.N. Commands of `on_switch` come from 203.0.113.254.

public_address() { echo "203.0.113.$1"; }
private_address() { echo "10.9.$1.2"; }

# Starts nodes that are in no swarm.   usage: start_nodes_behind_nat COUNT
start_nodes_behind_nat() {
  local n
  prepare_nodes "$1" "$SKEP"
  start_nat_router
  for n in "${nodes[@]}"; do power_on "$n"; done
}

# The translation is stateless, so the router keeps no connection of a node that has lost power.
start_nat_router() {
  local n to_private='' to_public=''
  for n in "${nodes[@]}"; do
    to_private+="$(public_address "$n") : $(private_address "$n"), "
    to_public+="$(private_address "$n") : $(public_address "$n"), "
  done
  on_switch sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,default}.rp_filter=0
  on_switch ip link set lo up
  on_switch ip address add 203.0.113.254/24 dev br0
  # Packets for a node that is off get no ICMP error.
  on_switch ip route add blackhole 10.9.0.0/16
  on_switch nft -f - <<RULES
table ip one_to_one {
  map to_private { type ipv4_addr : ipv4_addr; elements = { $to_private } }
  map to_public { type ipv4_addr : ipv4_addr; elements = { $to_public } }
  chain prerouting {
    type filter hook prerouting priority raw
    ip daddr 10.9.0.0/16 drop
    ip saddr set ip saddr map @to_public
    ip daddr set ip daddr map @to_private
  }
  chain output {
    type route hook output priority raw
    ip daddr set ip daddr map @to_private
  }
}
RULES
}

# Replaces the function of nodes.sh: each node has its own link to the router.
machine_network() {
  local n=$1 ns=$swarm_ns$1
  create_netns "$ns"
  ip -n "$ns" link add eth0 type veth peer name "p$n" netns "${swarm_ns}b"
  ip -n "${swarm_ns}b" address add "10.9.$n.1/24" dev "p$n"
  ip -n "${swarm_ns}b" link set "p$n" up
  ip -n "$ns" address add "$(private_address "$n")/24" dev eth0
  ip -n "$ns" link set eth0 up
  ip -n "$ns" route add default via "10.9.$n.1"
}

# Node 1 creates a swarm at its public address. The other nodes join as managers, with the command that
# `join-token` prints and no further option.
swarm_init_behind_nat() {
  local n command arguments output
  on 1 init --advertise-addr "$(public_address 1)" >/dev/null
  command=$(on 1 join-token manager | grep -o 'skep .*join --token .*') || die "join-token printed no join command"
  read -ra arguments <<<"${command#skep }"
  for n in "${nodes[@]:1}"; do
    output=$(on "$n" "${arguments[@]}" 2>&1) || die "node $n could not join: $output"
  done
  swarm_ready ${#nodes[@]}
}
