# shellcheck shell=bash disable=SC2016,SC2154
# Interfaces, routes and source addresses. The functions examine $container.
declare -A subnets=([first]=10.71.0.0/24 [second]=10.72.0.0/22 [closed]=10.73.0.0/26)
within() { cli exec "$container" "$@"; }
get() { within curl -sS -m 3 "$@"; }
addresses() { within ip -o -4 addr | awk '$2 != "lo" { print $2, $4 }'; }
interface_on() { addresses | awk -v prefix="${subnets[$1]%.0.0/*}." 'index($2, prefix) == 1 { print $1 }'; }

# Runs a command, and prints each address of the container in the form 10.71.own, as the sides allocate differently.
masked() { "$@" | sed "$mask"; }

# Omits the route to skep's resolver, and the origin of each route.
routes() {
  local obsolete=
  # Docker 20.10 has a default route on an internal network, but Docker 28 does not.
  [ "$side" = skep ] || obsolete='/^default via 10\.73\.0\.1 /d'
  within ip route | sed "$obsolete" |
    sed -E '/^169\.254\.[0-9]+\.1 dev /d; s/ proto [^ ]+//; s/ +/ /g; s/ $//' | sort
}

# usage: seen_by_peers NETWORK [CURL_OPTION…]
seen_by_peers() { get "${@:2}" "$1-near/cgi-bin/client" "$1-far/cgi-bin/client"; }

resolved_by_peers() {
  local peer
  for peer in near far; do
    cli exec "interfaces-$1-$peer-1" nslookup -type=a "$name." | sed -n 's/^Address: //p'
  done
}

# usage: check_network NETWORK
check_network() {
  local case=$name.$1 own=${subnets[$1]%.0.0/*}.own gateway=${subnets[$1]%.0/*}.1
  check "$case.gateway_ping" 0 status within ping -c 1 -W 3 "$gateway"
  check "$case.gateway_port" node get "$gateway:8099"
  check "$case.source" "$own;$own" masked seen_by_peers "$1"
  check "$case.name" "$own;$own" masked resolved_by_peers "$1"
  check "$case.arrival" "$own" masked cli exec "interfaces-$1-far-1" timeout 3 wget -qO- "$name/cgi-bin/server"
  step within iptables -t nat -A POSTROUTING -s 192.0.2.1 -o "$(interface_on "$1")" -j MASQUERADE
  check "$case.masquerade" "$own;$own" masked seen_by_peers "$1" --interface 192.0.2.1
}

# Sets $name, $container and $mask.   usage: check_container NAME CONTAINER NETWORK…
check_container() {
  local network outbound='{}'
  name=$1 container=$2
  mask=$(addresses | sed -E 's|.* (([0-9]+\.[0-9]+)[0-9.]+)/.*|s/\\b\1\\b/\2.own/g|')
  check "$name.addresses" 'eth0 10.7?.own/2*' sorted masked addresses
  check "$name.routes" "*${subnets[$3]} dev eth? scope link src 10.7?.own*" masked routes
  # Peers can respond to this address only if the container masquerades it.
  step within ip addr add 192.0.2.1/32 dev lo scope host
  for network in "${@:3}"; do check_network "$network"; done
  [ "${*:3}" != closed ] || outbound=blocked
  check "$name.outbound" "$outbound" or_blocked get "$REGISTRY/v2/"
  check "$name.outbound_masquerade" "$outbound" or_blocked get --interface 192.0.2.1 "$REGISTRY/v2/"
}

check_service() { check_container "$1" "interfaces-$1-1" "${@:2}"; }
or_blocked() { "$@" || echo blocked; }
client_at() { get "$1/cgi-bin/client" | sed 's/^169\.254\..*/link-local/'; }

# usage: check_port PORT NETWORK
check_port() {
  local own=${subnets[$2]%.0.0/*}.own gateway=${subnets[$2]%.0/*}.1
  check "$name.published_arrival" "$own;$own;$own" masked from_each_host "$1/cgi-bin/server"
  check "$name.published_client" '10.9.1.100;10.9.1.100;10.9.1.100' from_each_host "$1/cgi-bin/client"
  check "$name.own_port" "$own;$own" masked get "10.9.1."{"${hosts[0]}","${hosts[1]}"}":$1/cgi-bin/server"
  check "$name.own_port_at_gateway" "$own" masked get "$gateway:$1/cgi-bin/server"
  check "$name.own_port_client" "$gateway" client_at "$gateway:$1"
}

echo node >index.html
node_servers=()
for n in $(printf '%s\n' "${hosts[@]}" | uniq); do
  nsenter "--net=/run/netns/$swarm_ns$n" busybox httpd -f -p 0.0.0.0:8099 &
  node_servers+=($!)
done
step compose up -d
eventually peers 'app;app;app;app' inside two 'curl -sS -m 3 first-near first-far second-near second-far'
eventually internal_peers 'app;app' inside internal 'curl -sS -m 3 closed-near closed-far'

check_service one first
check_service one-port first
check_port 8081 first
check_service two first second
check_service two-port first second
check_port 8082 first
check_service internal closed
check_service internal-port closed
check internal-port.published 'curl 7;curl 7;curl 7' from_each_host 8083
check_service mixed closed second
check_service mixed-port closed second
check_port 8084 second

step cli run -d --name single --network interfaces_second --cap-add NET_ADMIN -p 8085:80 "$REGISTRY/router:1"
eventually single.started 'app;app;app' from_each_host 8085
check_container single single second
check_port 8085 second
step cli rm -f single

# The sides choose different subnets here, so the script reads the gateway from the routes.
probe='gateway=$(ip route | awk "/^default/ { print \$3 }")
  echo addresses $(ip -o -4 addr | awk "{ print \$2 }")
  echo on-link $(ip route | awk "\$1 ~ \"^${gateway%.1}.0/\" { print \$2, \$3 }")
  timeout 3 wget -qO- "$gateway:8099"'
expected='addresses lo eth0;on-link dev eth0;node'
check default_network "$expected" inside plain "$probe"
check compose_run "$expected" compose run --rm -T plain sh -c "$probe"
check default_bridge "$expected" cli run --rm "$IMAGE" sh -c "$probe"
check default_bridge_with_port "$expected" cli run --rm -p 8086:80 "$IMAGE" sh -c "$probe"
step kill "${node_servers[@]}"
