# shellcheck shell=bash disable=SC2154 # machines.sh sets the shared variables.
# A cloud provider's network. The bridge `public` has the public addresses, and the caller's network
# namespace routes between it and the LAN.
#
# vmN has only the address 10.0.N.4. Its gateway, the network namespace gateway-vmN, translates that
# to the public address (1:1 NAT) and is the provider's firewall. A VM reaches neither the other VMs'
# private addresses nor its own public one. Packets to a VM that is off get no response.

vms=(vm1 vm2 vm3)
public_router=203.0.113.1

start_cloud_network() {
  local vm
  sysctl -qw net.ipv4.ip_forward=1
  ip link add public up address 02:00:00:00:01:01 type bridge
  ip address add "$public_router/24" dev public
  ip link add private up type bridge
  for vm in "${vms[@]}"; do start_gateway "$vm"; done
}

stop_cloud_network() {
  local vm
  [ -e /sys/class/net/public ] || return 0
  for vm in "${vms[@]}"; do
    ip link del "gateway-$vm"
    ip netns del "gateway-$vm"
  done
  ip link del public
  ip link del private
}

start_gateway() {
  local gateway=gateway-$1 private=10.0.${1#vm}.4
  ip netns add "$gateway"
  ip link add "$gateway" up master public type veth peer wan netns "$gateway"
  ip -n "$gateway" -batch - <<COMMANDS
link set wan up
address add ${addresses[$1]}/24 dev wan
route add default via $public_router
route add blackhole 10.0.0.0/8
link add lan up address 02:00:00:00:02:01 type bridge
address add 10.0.${1#vm}.1/24 dev lan
neighbour add $private lladdr $(mac_address "$1") dev lan
COMMANDS
  ip netns exec "$gateway" sysctl -qw net.ipv4.ip_forward=1
  ip netns exec "$gateway" nft -f - <<RULES
table ip gateway {
  chain prerouting { type nat hook prerouting priority dstnat; iifname wan dnat to $private; }
  chain postrouting { type nat hook postrouting priority srcnat; oifname wan snat to ${addresses[$1]}; }
  chain input { type filter hook input priority filter; policy drop; }
  chain forward {
    type filter hook forward priority filter; policy drop;
    iifname lan accept
    ct state established,related accept
  }
}
RULES
}

# Opens a port in the firewall of all VMs.   usage: allow_inbound PORT/PROTOCOL SOURCES
allow_inbound() {
  local vm
  for vm in "${vms[@]}"; do
    ip netns exec "gateway-$vm" nft "add rule ip gateway forward ip saddr { $2 } ${1#*/} dport ${1%/*} accept"
  done
}

# Gives a running VM the interface eth1, on a network that only the VMs share.
connect_to_private_network() {
  ip link add "private-$1" up master private type veth peer eth1 netns "${init_pids[$1]}"
  as "root@$1" "ip link set eth1 up && ip address add 10.1.0.1${1#vm}/24 dev eth1"
}
