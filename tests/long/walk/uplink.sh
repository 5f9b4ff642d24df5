# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# A worker's slow uplink. The worker is at 192.168.8.2, behind a router that masquerades and accepts only
# responses. The router reaches the switch with a round trip of 200 ms, and loses 1 % of the packets.

uplink_address_count=0

on_uplink_router() { in_netns r "$@"; }

start_uplink() {
  create_netns "${swarm_ns}r"
  switch_link add br1 up type bridge
  switch_link add lan up master br1 type veth peer name lan netns "${swarm_ns}r"
  observe uplink.log on_switch sh -c 'sleep infinity | python3 -S tests/lib/wan.py uplink wan 100 1'
  wait_for "the uplink" grep -q ready "$swarm_dir/uplink.log"
  switch_link set wan netns "${swarm_ns}r"
  switch_link set uplink up
  on_switch ip address add 10.8.0.254/16 dev uplink
  on_switch sysctl -qw net.ipv4.ip_forward=1
  on_uplink_router sh -ec 'ip link set lan up; ip link set wan up; ip address add 192.168.8.1/24 dev lan
    ip route add default dev wan; sysctl -qw net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0'
  on_uplink_router nft -f - <<'RULES'
table ip router {
  counter total {}
  chain translate { type nat hook postrouting priority srcnat; oifname wan masquerade; }
  chain outage { type filter hook forward priority -1; }
  chain forward { type filter hook forward priority 0; iifname wan ct state != established drop; counter name total; }
}
RULES
  renew_uplink_address
}

stop_uplink() { ip netns del "${swarm_ns}r"; }

# The router forgets its connections with its old address.
renew_uplink_address() {
  uplink_address_count=$((uplink_address_count % 250 + 1))
  on_uplink_router sh -ec "ip -4 address flush dev wan; ip address add 10.8.1.$uplink_address_count/32 dev wan
    ip route replace default dev wan"
}

# Limits each direction to 512 kbit/s.
limit_uplink() {
  local limit=(root tbf rate 512kbit burst 8kb latency 1s)
  on_switch tc qdisc add dev uplink "${limit[@]}"
  on_uplink_router tc qdisc add dev wan "${limit[@]}"
}

uplink_down() { on_uplink_router nft add rule ip router outage drop; }
uplink_up() { on_uplink_router nft flush chain ip router outage; }

uplink_bytes() { on_uplink_router nft -j list counter ip router total | jq '.nftables[].counter.bytes // empty'; }

# Creates the network namespace of the node behind the router, in place of machine_network.
uplink_network() {
  local ns=$swarm_ns$1
  create_netns "$ns"
  ip -n "$ns" link add eth0 address 02:00:c0:a8:08:02 type veth peer name "p$1" netns "${swarm_ns}b"
  ip -n "$ns" address add 192.168.8.2/24 dev eth0
  ip -n "$ns" link set eth0 up
  ip -n "$ns" route add default via 192.168.8.1
  switch_link set "p$1" up master br1
}
