#!/usr/bin/env bash
# Measures the time from a power cut of the holder of a floating IP until a client is served again,
# for skep and for keepalived with its defaults. Both run on the same three nodes, in front of the
# same service. Fails if skep takes over 3 s in any round, or its median is not below keepalived's.
#   usage: sudo tests/bench/floating_ip.sh [ROUNDS]     (default 15)
# SKEP=path skips the release build.
#
# keepalived's defaults are VRRP version 2, one advertisement a second and priority 100. Each round
# cuts one holder at a random time, alternating between the two addresses. A client starts a request
# every 20 ms, and the time runs from the cut to the first response to a later request.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"

BUDGET_MS=3000
declare -A addresses=([skep]=10.9.1.50 [keepalived]=10.9.1.60)
keepalived_pids=()

need_packages python3:python3-minimal keepalived:keepalived
need_skep release
isolate "$@"

# Starts keepalived on a node, with a private /run for its PID files.
keepalived_start() {
  local config=$swarm_dir/$1/keepalived.conf
  cat >"$config" <<CONFIG
vrrp_instance web {
  interface eth0
  virtual_router_id 51
  virtual_ipaddress {
    ${addresses[keepalived]}/24
  }
}
CONFIG
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  nsenter "--net=/run/netns/$swarm_ns$1" unshare --mount sh -c 'mount -t tmpfs run /run && exec "$@"' - \
    keepalived --dont-fork --log-console --no-syslog --vrrp --use-file "$config" \
    >>"$swarm_dir/$1/keepalived.log" 2>&1 </dev/null &
  keepalived_pids[$1]=$!
}

keepalived_kill() {
  local pid=${keepalived_pids[$1]:-} children
  [ -n "$pid" ] || return 0
  mapfile -t children < <(descendants "$pid")
  kill -9 "$pid" "${children[@]}" || :
  wait "$pid" 2>/dev/null || :
  keepalived_pids[$1]=
}

stop_services() {
  local n
  for n in 1 2 3; do keepalived_kill "$n"; done
}

# Prints the node that has an address. Fails unless there is exactly one.
holder_of() {
  local n found=()
  for n in 1 2 3; do
    [ -z "$(ip -n "$swarm_ns$n" -o addr show to "$1")" ] || found+=("$n")
  done
  [ ${#found[@]} = 1 ] && echo "${found[0]}"
}

is_settled() {
  local address
  [ "$(on 1 service ls --format '{{.Replicas}}')" = 3/3 ] || return 1
  for address in "${addresses[@]}"; do
    holder_of "$address" && on_switch curl -sf -m 1 "http://$address/" || return 1
  done
}

# Disconnects a node, and prints the milliseconds until the address serves a new request.
#   usage: cut_and_measure NODE ADDRESS
cut_and_measure() {
  on_switch python3 - "p$1" "$2" <<'PYTHON'
import random
import socket
import subprocess
import sys
import threading
import time

port, address = sys.argv[1:]
served: list[float] = []


def request() -> None:
    try:
        with socket.create_connection((address, 80), timeout=0.9) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            if connection.recv(12).endswith(b"200"):
                served.append(time.monotonic())
    except OSError:
        pass


time.sleep(random.uniform(0, 2))
request()
if not served:
    sys.exit(f"{address} does not serve before the cut")
served.clear()
start = time.monotonic()
subprocess.run(["ip", "link", "set", port, "down"], check=True)
while not served:
    if time.monotonic() > start + 30:
        sys.exit(f"{address} does not serve 30 s after the cut")
    threading.Thread(target=request, daemon=True).start()
    time.sleep(0.02)
print(round((min(served) - start) * 1000))
PYTHON
}

# Prints the median and the maximum of a peer's rounds.
summary() { jq -rs 'sort | "\(.[length / 2 | floor]) \(max)"' "$swarm_dir/$1.ms"; }

start_nodes 3
on_switch ip link set br0 address 02:00:0a:09:01:fe
on_switch ip addr add 10.9.1.254/24 dev br0
swarm_init worker worker
on 1 service create --quiet --name web --mode global --publish 80:80 skep/hello >/dev/null
on 1 update --floating-ip "${addresses[skep]}" >/dev/null
for n in 1 2 3; do keepalived_start "$n"; done

for round in $(seq "${1:-15}"); do
  for peer in skep keepalived; do
    # keepalived preempts a holder with a lower address some seconds after it starts.
    sleep 5
    wait_for "both addresses to serve" is_settled
    holder=$(holder_of "${addresses[$peer]}")
    # The link goes first, because killing the processes takes a while.
    millis=$(cut_and_measure "$holder" "${addresses[$peer]}")
    echo "$millis" >>"$swarm_dir/$peer.ms"
    echo "round $round: $peer, pi$holder lost power, served again after $millis ms"
    keepalived_kill "$holder"
    power_off "$holder"
    power_on "$holder"
    keepalived_start "$holder"
    swarm_ready 3
  done
done

read -r median max < <(summary skep)
read -r peer_median peer_max < <(summary keepalived)
echo "skep:       median $median ms, maximum $max ms"
echo "keepalived: median $peer_median ms, maximum $peer_max ms"
[ "$max" -le $BUDGET_MS ] || die "skep took more than $BUDGET_MS ms"
[ "$median" -lt "$peer_median" ] || die "skep was not faster than keepalived"
