#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --docker`. Checks that Docker and skep both keep their
# networks on one machine. The kernel parameter `step` is docker-first, skep-first or rebooted.
#
# Two network namespaces, `lan` and `other`, are hosts on two interfaces of the node.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

peer=/usr/local/lib/vmtest/peer.py
node=192.0.2.1 lan_host=192.0.2.2 other_host=198.51.100.2
# The containers use the node's Python.
mounts=()
for path in /usr /lib /lib64; do
  [ ! -e $path ] || mounts+=(--mount "type=bind,src=$path,dst=$path,readonly")
done

# add_host NAME PREFIX: the node is PREFIX.1, and the gateway of the host PREFIX.2.
add_host() {
  ip netns add "$1"
  ip link add "$1" up type veth peer name eth0 netns "$1"
  ip address add "$2.1/24" dev "$1"
  ip -n "$1" address add "$2.2/24" dev eth0
  ip -n "$1" link set eth0 up
  ip -n "$1" route add default via "$2.1"
  ip netns exec "$1" $peer serve &
  await "the node reaches the host '$1'" $peer tcp "$2.2" 80
}

# Adds counters that drop nothing. The proxy's traffic does not pass the forward hook.
add_counters() {
  nft -f - <<'RULES'
table ip seen {
  counter direct_tcp {}
  counter direct_udp {}
  counter transit_in {}
  counter transit_out {}
  chain forward {
    type filter hook forward priority -200
    iifname "sk*" oifname "sk*" tcp dport 80 counter name direct_tcp
    iifname "sk*" oifname "sk*" udp dport 80 counter name direct_udp
    iifname "lan" oifname "other" counter name transit_in
  }
  chain postrouting {
    type filter hook postrouting priority 0
    iifname "lan" oifname "other" counter name transit_out
  }
}
RULES
}

packets() { nft list counter ip seen "$1" | awk '/packets/ { print $2 }'; }
on_lan() { ip netns exec lan "$@"; }

run_container() { docker run -d --restart always --stop-signal KILL "${mounts[@]}" "$@" box:1 $peer serve; }

install_docker() {
  DEBIAN_FRONTEND=noninteractive dpkg --force-unsafe-io -i /srv/packages/*.deb >/tmp/dpkg.log 2>&1 ||
    { cat /tmp/dpkg.log && exit 1; }
  tar -C /usr/local/bin -c busybox | docker import - box:1
  docker network create custom
  docker network create --opt com.docker.network.bridge.name=apps0 named
  run_container --name default -p 9000:80
  run_container --name custom -p 9001:80 --network custom
  run_container --name named -p 9002:80 --network named
}

create_service() {
  skep service create -d --no-resolve-image --network apps --stop-signal KILL "${mounts[@]}" "$@" box:1 $peer serve
}

install_skep() {
  skep init --advertise-addr 10.0.2.15
  load_image
  skep network create --driver overlay apps
  create_service --name client --publish 8000:80
  create_service --name server
  await_tasks
}

await_tasks() {
  await "the LAN host reaches skep's published port" on_lan $peer tcp $node 8000
  await "the second service responds" skep exec server $peer tcp 127.0.0.1 80
}

# Docker waits for network-online.target and skep does not. This unit stands in for a slow DHCP
# server, so that skep always enables forwarding first in the next boot.
delay_network_online() {
  cat >/etc/systemd/system/slow-dhcp.service <<'UNIT'
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'until grep -qx 1 /proc/sys/net/ipv4/ip_forward; do sleep 1; done'
[Install]
WantedBy=network-online.target
UNIT
  systemctl enable -q slow-dhcp
}

# check_container NAME PORT
check_container() {
  await "container '$1' listens" docker exec "$1" $peer tcp 127.0.0.1 80
  # Through docker-proxy, which needs no forwarding, the container would see its gateway's address.
  expect "container '$1' sees the LAN host" $lan_host "$(on_lan $peer tcp $node "$2")"
  expect "the LAN host sees container '$1' as the node" $node "$(docker exec "$1" $peer tcp $lan_host 80)"
}

uses_direct_path() {
  local before
  before=$(packets "direct_$1")
  skep exec client $peer "$1" server 80 && [ "$(packets "direct_$1")" -gt "$before" ]
}

check_tasks() {
  local protocol
  await_tasks
  for protocol in tcp udp; do
    expect "the LAN host sees a task as the node ($protocol)" $node "$(skep exec client $peer $protocol $lan_host 80)"
    await "a task reaches a service by name on the direct path ($protocol)" uses_direct_path $protocol
  done
}

check_no_transit() {
  expect "a connection between two other interfaces" "tcp $other_host:80: timed out" \
    "$(on_lan $peer tcp $other_host 80 2>&1)"
  contains "its packets reached the forward hook" '^[1-9]' "$(packets transit_in)"
  expect "packets routed between them" 0 "$(packets transit_out)"
}

step=$(sed -n 's/.* step=\([a-z-]*\).*/\1/p' /proc/cmdline)
add_host lan ${lan_host%.*}
add_host other ${other_host%.*}
add_counters
case $step in
docker-first)
  install_docker
  install_skep
  transit_chains=0
  ;;
skep-first)
  install_skep
  install_docker
  transit_chains=1
  ;;
rebooted)
  # Polling would take the emulated processor from Docker, which needs minutes to start.
  timeout 800 systemctl is-system-running --wait || :
  expect "Docker's unit" active "$(systemctl is-active docker)"
  transit_chains=1
  ;;
*) echo "unknown step '$step'" && exit 1 ;;
esac

# The program that enables forwarding also filters it: skep with this chain, Docker with a drop policy.
expect "skep_transit chains" "$transit_chains" "$(nft list chains inet | grep -c skep_transit)"
check_container default 9000
check_container custom 9001
# skep exempts a bridge with a chosen name only if Docker was enabled when skep wrote its rules.
[ "$step" = skep-first ] || check_container named 9002
check_tasks
# This comes first, because a dropped transit packet causes a warning.
expect "warnings of skep info" "" "$(skep info --format '{{range .Warnings}}{{.}}; {{end}}' 2>&1)"
check_no_transit

[ "$step" = rebooted ] || delay_network_online
echo "VMTEST OK docker: $step"
