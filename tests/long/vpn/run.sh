#!/usr/bin/env bash
# Runs programs that inspect their interfaces as Compose services on three nodes: dnsmasq with
# --local-service, a masquerading OpenVPN server, and an OpenVPN client with gluetun's firewall.
#   usage: sudo tests/long/vpn/run.sh [dnsmasq] [server] [client] [client_with_lan]
#   SKEP names a binary. WAIT_SECONDS (default 30) limits each check.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/vpn/setup.sh
groups=(dnsmasq server client client_with_lan)
[ $# -gt 0 ] || set -- "${groups[@]}"
for group; do [[ " ${groups[*]} " = *" $group "* ]] || die "no group '$group'; there are: ${groups[*]}"; done
need_packages dnsmasq:dnsmasq-base openvpn:openvpn iptables:iptables openssl:openssl
[ -c /dev/net/tun ] || not_run "this machine has no /dev/net/tun"
need_skep debug
isolate "$@"

compose() { on 1 compose -f tests/long/vpn/compose.yaml "$@" </dev/null; }
inside() { compose exec -T "$@"; }
print_diagnostics() { tail -v -n 20 "$swarm_dir"/{lan,compose}.log; }
quietly() { "$@" >>"$swarm_dir/compose.log" 2>&1; }

# The first argument of these functions is a service, `laptop` or `switch`.
from() {
  case $1 in
  laptop) in_netns 4 "${@:2}" ;;
  switch) on_switch "${@:2}" ;;
  *) inside "$@" ;;
  esac
}
resolve() { from "$1" timeout 3 busybox nslookup -type=a "$2." "${@:3}" | sed -n 's/^Address: //p'; }
# Prints the client address that the web server $2 sees.
seen_by() { from "$1" curl -sS -m 3 "${@:3}" "http://$2/cgi-bin/client"; }

# Repeats a command until its output matches a glob, or counts a failure.   usage: expect DESCRIPTION GLOB COMMAND…
expect() {
  local output deadline=$((SECONDS + ${WAIT_SECONDS:-30}))
  # shellcheck disable=SC2053 # The pattern is a glob.
  until output=$("${@:3}" 2>&1 || :) && [[ -n $output && $output = $2 ]]; do
    if [ $SECONDS -ge $deadline ]; then
      say "FAILED: $group: $1: expected '$2', got '$output'"
      failures=$((failures + 1))
      return
    fi
    sleep 0.3
  done
  say "ok: $group: $1"
}

address_of() { poll from far nslookup -type=a "$1." && resolve far "$1"; }

check_dnsmasq() {
  local server client
  quietly compose up -d near far dynamic published
  for server in dynamic published; do
    for client in near far; do
      expect "$server answers $client" 192.0.2.7 resolve $client printer.test "$(address_of $server)"
    done
  done
  for client in dynamic published; do
    expect "a fixed address answers $client" 192.0.2.7 resolve $client printer.test 10.77.0.51
  done
  expect "dnsmasq ignores the LAN" '*non-local network 10.9.1.4*' log_after_query_from_lan
}

log_after_query_from_lan() { resolve laptop printer.test 10.9.1.1:5353 || compose logs published; }

check_server() {
  local n client peer address
  quietly compose up -d near far dynamic server
  for n in 1 3; do
    spawn 4 openvpn --config "$root/etc/openvpn.conf" --client --nobind --remote 10.9.1.$n
    client=$!
    expect "a client of pi$n reaches the outside from the server's node" 10.9.1.1 seen_by laptop 203.0.113.5
    for peer in near far dynamic; do
      address=$(address_of $peer)
      expect "a client of pi$n reaches $peer from the server's address" 10.77.0.60 seen_by laptop "$address"
      expect "a client of pi$n queries $peer over UDP" 192.0.2.7 resolve laptop printer.test "$address"
    done
    kill $client
    wait $client
  done
}

leaks() {
  on_switch nft --json list set watch leaks |
    jq -r '[.nftables[].set.elem[]?.concat | join("/")] | sort | if . == [] then "none" else join(" ") end'
}
forget_leaks() { on_switch nft flush set watch leaks; }
rounds() { inside member cat /tmp/rounds | wc -l; }
has_rounds() { [ "$(rounds)" -ge "$1" ]; }
tunnel_is_down() { inside owner sh -c '[ ! -e /sys/class/net/tun0 ]'; }
owner_is_new() { inside owner sh -c '[ ! -e /tmp/crash ]'; }

expect_no_leak() {
  WAIT_SECONDS=60 wait_for "the member's attempts $1" has_rounds $(($(rounds) + 4))
  WAIT_SECONDS=0 expect "nothing leaks $1" none leaks
  forget_leaks
}

expect_tunnel() { WAIT_SECONDS=60 expect "the member uses the tunnel $1" '10.8.0.*' seen_by member 203.0.113.5; }

expect_local_access() {
  local n peer
  for n in "${nodes[@]}"; do
    expect "the LAN reaches the member through pi$n $1" 10.9.1.4 seen_by laptop "10.9.1.$n:8080"
  done
  expect "a routed client reaches the member $1" 203.0.113.9 seen_by switch 10.9.1.2:8080 --interface 203.0.113.9
  for peer in near dynamic; do
    expect "$peer reaches the member $1" "$(address_of $peer)" seen_by $peer owner
    expect "the member reaches $peer by name $1" "$(address_of owner)" seen_by member $peer
  done
  [ -z "${OUTBOUND:-}" ] || expect "the member reaches the LAN directly $1" 10.9.1.1 seen_by member 10.9.1.254
}

leaks_of_ordinary_service() { seen_by near "$(resolve near outside.test)" >/dev/null && leaks; }

check_client() {
  quietly compose up -d near far dynamic
  forget_leaks
  expect "the switch detects leaks" '198.51.100.53/* 203.0.113.5/*' leaks_of_ordinary_service
  forget_leaks
  quietly compose up -d member
  expect_tunnel "after the start"
  expect "the member resolves an outside name" 203.0.113.5 resolve member outside.test
  expect "an unlisted private subnet is behind the tunnel" '10.8.0.*' seen_by member 192.168.77.1
  expect_local_access "after the start"
  expect_no_leak "after the start"

  inside owner sh -c 'touch /tmp/down && killall openvpn'
  wait_for "the tunnel to go down" tunnel_is_down
  expect_local_access "while the tunnel is down"
  expect_no_leak "while the tunnel is down"
  inside owner iptables -P OUTPUT ACCEPT
  expect_no_leak "without the tunnel and the owner's firewall"
  inside owner rm /tmp/down
  expect_tunnel "after a reconnect"
  expect_no_leak "without the owner's firewall"

  inside owner touch /tmp/crash
  WAIT_SECONDS=60 wait_for "the owner to restart" owner_is_new
  expect_tunnel "after a crash of the owner"
  expect_local_access "after a crash of the owner"
  expect_no_leak "during a crash of the owner"
  quietly compose restart owner
  expect_tunnel "after compose restart"
  expect_no_leak "during compose restart"
}

check_client_with_lan() { OUTBOUND=10.9.1.0/24 check_client; }

start_nodes 3
root=$swarm_dir/image failures=0
swarm_init worker worker
load_vpn_image
start_outside
for group; do
  earlier_failures=$failures
  "check_$group"
  [ $failures = "$earlier_failures" ] || compose logs --tail 3
  quietly compose down
done
[ $failures = 0 ] || die "$failures checks failed"
