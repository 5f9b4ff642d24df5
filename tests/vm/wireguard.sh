#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --wireguard`. Checks the kill switch with the kernel's
# WireGuard and systemd's cgroups. The machine itself is the VPN server and the outside host.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

skep init
load_image
mkdir /srv/app
cd /srv/app
umask 077
for name in server client; do wg genkey >$name.key; done
for address in 10.9.0.1 10.9.0.99; do ip address add $address/32 dev lo; done
ip link add wg0 up type wireguard
ip address add 10.9.8.1/24 dev wg0
wg set wg0 listen-port 51820 private-key server.key peer "$(wg pubkey <client.key)" allowed-ips 10.9.8.2
nft -f - <<'RULES'
table ip seen {
  counter tunnel {}
  counter direct {}
  chain input {
    type filter hook input priority 0
    ip daddr 10.9.0.99 iifname wg0 counter name tunnel
    ip daddr 10.9.0.99 iifname != wg0 counter name direct
  }
}
RULES
# Routes by firewall mark, like wg-quick.
cat >connect <<SCRIPT
sleep 10
ip link add wg0 up type wireguard
wg set wg0 fwmark 7 private-key /app/client.key peer $(wg pubkey <server.key) allowed-ips 0.0.0.0/0 endpoint 10.9.0.1:51820
ip address add 10.9.8.2/32 dev wg0
ip route add default dev wg0 table 7
ip rule add not fwmark 7 table 7
ip rule add table main suppress_prefixlength 0
exec sleep 1000
SCRIPT
cat >compose.yaml <<'YAML'
services:
  vpn:
    image: box:1
    command: /usr/bin/sh -e /app/connect
    cap_add: [NET_ADMIN]
    sysctls: [net.ipv4.conf.all.src_valid_mark=1]
    stop_signal: KILL
    volumes: [".:/app:ro", "/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
    x-skep: {kill_switch: "${KILL_SWITCH:-true}"}
  app:
    image: box:1
    command: [/busybox, sh, -c, "while sleep 0.2; do ping -qi 0.1 10.9.0.99; done"]
    stop_signal: KILL
    network_mode: service:vpn
YAML

packets() { nft list counter ip seen "$1" | awk '/packets/ { print $2 }'; }
exceeds() { [ "$(packets "$1")" -gt "$2" ]; }

expect_tunnel() {
  await "packets use the tunnel after $1" exceeds tunnel $(($(packets tunnel) + 20))
  expect "packets beside the tunnel" 0 "$(packets direct)"
}

skep compose up -d
expect_tunnel "the start"
systemctl daemon-reload
systemctl restart skep
await "the daemon is back" skep exec app_vpn ip link delete wg0
sleep 3
skep service update -q --force app_vpn
expect_tunnel "the loss of the interface and an update"
KILL_SWITCH=False skep compose up -d
skep service update -q --force app_vpn
await "packets leak without the kill switch" exceeds direct 0
skep compose down
echo "VMTEST OK wireguard"
