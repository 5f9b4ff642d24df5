#!/usr/bin/env bash
# Runs two nodes beside the real firewalld, ufw and dhcpcd. Each program runs in the network namespace
# of node 1, with private copies of the directories that it writes.
#   usage: sudo tests/long/hosts/run.sh [firewalld] [ufw] [dhcpcd]    SKEP=path uses that binary
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
PATH=$PATH:/usr/sbin:/sbin
need_packages firewalld:firewalld dbus-daemon:dbus ufw:ufw dhcpcd:dhcpcd-base socat:socat \
  dig:bind9-dnsutils
need_skep debug
isolate "$@"
[ $# -gt 0 ] || set -- firewalld ufw dhcpcd

work=$(mktemp -d "${TMPDIR:-/tmp}/skephosts.XXXXXX")
export DBUS_SYSTEM_BUS_ADDRESS=unix:path=$work/bus
start_nodes 2

print_diagnostics() { tail -n 30 "$work/log"; }

# Starts a program in a node's network namespace, or with "b" in that of the LAN.
spawn() {
  nsenter "--net=/run/netns/$swarm_ns$1" "${@:2}" >>"$work/log" 2>&1 </dev/null &
}

# A mount namespace whose changes to /etc, /var/lib, /var/log and /run stay in $work.
# shellcheck disable=SC2016 # The inner shell expands its arguments.
spawn 1 unshare --mount --uts sh -ec '
  mkdir "$0/layers"
  mount -t tmpfs none "$0/layers"
  for dir in etc var/lib var/log; do
    mkdir -p "$0/layers/$dir" "$0/layers/$dir.work"
    mount -t overlay none -o "lowerdir=/$dir,upperdir=$0/layers/$dir,workdir=$0/layers/$dir.work" "/$dir"
  done
  mount -t tmpfs none /run
  mount -t sysfs none /sys
  touch "$0/ready"
  exec sleep infinity' "$work"
host=(nsenter --target "$!" --mount --uts --net)
wait_for "the mount namespace" test -e "$work/ready"

# The LAN's router is the outside world. Port 8000 of node 1 is never opened.
on_switch ip addr add 10.9.1.254/24 dev br0
respond='SYSTEM:echo HTTP/1.0 200 OK; echo; sleep 1'
spawn b socat TCP-LISTEN:80,fork,reuseaddr "$respond"
spawn 1 socat TCP-LISTEN:8000,fork,reuseaddr "$respond"

get() { curl --silent --fail --noproxy '*' --max-time 3 --output /dev/null "http://$1/"; }
export -f get
from_lan() { on_switch bash -c "get $1"; }

# task_netns[N] is the namespace of the first task on node N.
task_netns=()
in_task() { nsenter "--net=${task_netns[$1]}" "${@:2}"; }
from_task() { in_task "$1" bash -c "get $2"; }
gateway_of() { in_task "$1" ip route show default | cut -d' ' -f3; }
resolve() { in_task "$1" dig +short +time=3 +tries=1 "@$(gateway_of "$1")" "${@:2}" | grep '^[0-9.]*$'; }
calls() { from_task "$1" "$(resolve "$1" "${@:2}")"; }

start_services() {
  swarm_init worker
  on 1 network create app >/dev/null
  local n
  for n in 1 2; do
    on 1 service create --quiet --name "web$n" --network app --publish "808$n:80" \
      --constraint "node.id==$(api_of "$n" /info | jq -r .Swarm.NodeID)" skep/hello >/dev/null
    task_netns[n]=$(find "$swarm_dir/$n/exec/netns" -mindepth 1)
  done
}

assert_tasks_work() {
  wait_for "outbound access $1" from_task 1 10.9.1.254
  wait_for "a call on one node $1" calls 1 web1
  wait_for "a call to the other node, with DNS over TCP, $1" calls 1 +tcp web2
  wait_for "a call from the other node $1" calls 2 web1
  wait_for "the published port $1" from_lan 10.9.1.1:8081
  wait_for "the published port from a task $1" from_task 1 10.9.1.1:8081
  [ "$(api_of 1 /info | jq '[.Warnings[]? | select(test("task"))] | length')" = 0 ] ||
    die "warnings $1: $(api_of 1 /info | jq .Warnings)"
  say "ok: tasks work $1"
}

assert_firewall_holds() {
  assert_tasks_work "$1"
  local port rules
  rules=$(in_netns 1 nft --handle --stateless list ruleset 2>&1)
  for port in 8000 8082; do
    ! from_lan "10.9.1.1:$port" || die "port $port is open to the LAN $1"
    ! from_task 1 "10.9.1.1:$port" || die "port $port is open to tasks $1"
  done
  on 1 info >/dev/null 2>&1
  [ "$(in_netns 1 nft --handle --stateless list ruleset 2>&1)" = "$rules" ] || die "the rules keep changing $1"
}

# Closes the tunnel port with the given command, and opens it with the one from `check --cluster`.
assert_remedy_opens_port() {
  "$@" >/dev/null
  local remedy
  remedy=$({ on 1 check --cluster || :; } | tr -s ' \n' ' ' |
    sed -n "s|.*Allow 7947/tcp on [^']*'\([^']*\)'.*|\1|p")
  [ -n "$remedy" ] || die "check --cluster has no command that opens 7947/tcp"
  "${host[@]}" sh -c "$remedy" >/dev/null 2>&1
  in_netns 2 socat -u /dev/null TCP:10.9.1.1:7947,connect-timeout=20
  say "ok: $remedy"
}

stop_daemon() { kill "${swarm_pids[1]}" && { wait "${swarm_pids[1]}" || :; }; }

assert_no_rules_left() {
  swarm_reset
  ! in_netns 1 nft list ruleset 2>&1 | grep -E '"sk|skep|mark 0x53' || die "leave has left these rules"
}

start_firewalld() {
  spawn 1 "${host[@]}" firewalld --nofork --nopid
  firewalld=$!
  wait_for firewalld firewall-cmd --state
}
stop_firewalld() { kill "$firewalld" && wait "$firewalld"; }

check_firewalld() {
  cat >"$work/bus.conf" <<XML
<busconfig><listen>$DBUS_SYSTEM_BUS_ADDRESS</listen><policy context="default">
<allow user="root"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
</policy></busconfig>
XML
  spawn 1 dbus-daemon --nofork --config-file "$work/bus.conf"
  "${host[@]}" firewall-offline-cmd --add-port={2377/tcp,7946/udp,7947/tcp,8081/tcp} >/dev/null
  stop_daemon
  start_firewalld
  ! from_task 1 10.9.1.254 || die "firewalld does not block tasks by itself"
  machine_start 1
  assert_firewall_holds "when skep starts after firewalld"
  firewall-cmd --quiet --add-port=8000/tcp
  wait_for "a port that was opened at runtime" from_task 1 10.9.1.1:8000
  firewall-cmd --quiet --reload
  assert_firewall_holds "after a reload of firewalld"
  stop_firewalld
  wait_for "the host's ports without firewalld" from_task 1 10.9.1.1:8000
  start_firewalld
  assert_firewall_holds "when firewalld starts after skep"
  in_netns 1 nft flush ruleset
  assert_tasks_work "after a flush"
  # firewalld cannot reload once its table is gone.
  stop_firewalld
  start_firewalld
  assert_firewall_holds "after a flush and a restart of firewalld"
  stop_daemon
  machine_start 1
  assert_firewall_holds "after a daemon restart"
  assert_remedy_opens_port firewall-cmd --remove-port=7947/tcp

  # If firewall-cmd fails, the warning has the command that helps.
  stop_daemon
  stop_firewalld
  start_firewalld
  PATH=$(failing_firewall_cmd):$PATH machine_start 1
  local remedy
  read -ra remedy < <(on 1 info 2>&1 | sed -n 's/.*firewalld blocks.*(run: \(.*\))$/\1/p') ||
    die "no warning about firewalld"
  "${remedy[@]}" >/dev/null
  assert_firewall_holds "after the command in the warning"
  stop_daemon
  machine_start 1

  assert_no_rules_left
  [ -z "$(firewall-cmd --zone=trusted --list-interfaces)" ] || die "leave has left the zone binding"
  stop_firewalld
}

# Prints a directory with a firewall-cmd that fails at once.
failing_firewall_cmd() {
  install -D /bin/false "$work/bin/firewall-cmd"
  echo "$work/bin"
}

check_ufw() {
  local port
  "${host[@]}" sed -i 's/^IPV6=.*/IPV6=no/; s/^IPT_SYSCTL=.*/IPT_SYSCTL=/; s/^IPT_MODULES=.*/IPT_MODULES=/' /etc/default/ufw
  for port in 2377/tcp 7946/udp 7947/tcp 8081/tcp; do "${host[@]}" ufw allow "$port" >/dev/null; done
  stop_daemon
  "${host[@]}" ufw --force enable >/dev/null
  ! from_task 1 10.9.1.254 || die "ufw does not block tasks by itself"
  machine_start 1
  assert_firewall_holds "when skep starts after ufw"
  "${host[@]}" ufw default reject routed >/dev/null
  "${host[@]}" ufw reload >/dev/null
  assert_firewall_holds "after a reload of ufw that rejects routed traffic"
  assert_remedy_opens_port "${host[@]}" ufw delete allow 7947/tcp
  "${host[@]}" ufw route deny to 10.9.1.254 >/dev/null
  ! from_task 1 10.9.1.254 || die "tasks bypass a rule of ufw"
  assert_no_rules_left
  "${host[@]}" ufw disable >/dev/null
}

has_link_local_route() { in_netns 1 ip route show 169.254.0.0/16 | grep -q "dev $1"; }

# dhcpcd configures the interface "control" as it would a task's. It starts before one task and
# after another.
check_dhcpcd() {
  local line dhcpcd replicas=1
  for line in '' 'denyinterfaces veth*'; do
    # The options of Raspberry Pi OS. Here eth0 has no DHCP server, and no udev announces links.
    printf '%s\n' "$line" hostname clientid persistent 'option rapid_commit' 'option interface_mtu' \
      'require dhcp_server_identifier' 'slaac private' 'denyinterfaces eth0' nodev >"$work/dhcpcd.conf"
    spawn 1 "${host[@]}" dhcpcd --nobackground --config "$work/dhcpcd.conf" --script /bin/true
    dhcpcd=$!
    wait_for "dhcpcd" "${host[@]}" sh -c 'test -s /run/dhcpcd/pid'
    on 1 service scale "web1=$((++replicas))" >/dev/null
    in_netns 1 ip link add control up type veth peer name control netns "${swarm_ns}b"
    on_switch ip link set control up
    wait_for "dhcpcd to configure the control interface" has_link_local_route control
    # Link-local configuration takes a random time of up to this long.
    sleep 8
    ! in_netns 1 ip route | grep 'dev sk' | grep -v 'proto 83' || die "dhcpcd has added these routes"
    ! in_netns 1 ip -o addr | grep ' sk' | grep -v '\.1/32' || die "dhcpcd has added these addresses"
    assert_tasks_work "beside dhcpcd ${line:-with its defaults}"
    "${host[@]}" dhcpcd --rebind
    in_netns 1 ip link del control
    # dhcpcd can miss a signal that arrives while it removes an interface.
    "${host[@]}" dhcpcd --exit || "${host[@]}" dhcpcd --exit
    wait "$dhcpcd" || :
    assert_tasks_work "after dhcpcd has reloaded and stopped"
  done
  swarm_reset
}

for program in "$@"; do
  declare -F "check_$program" >/dev/null || die "no check '$program'; there are: firewalld ufw dhcpcd"
  start_services
  assert_tasks_work "before $program starts"
  from_task 1 10.9.1.1:8000 || die "port 8000 is closed without a firewall"
  from_lan 10.9.1.1:8082 || die "port 8082 is closed without a firewall"
  "check_$program"
done
