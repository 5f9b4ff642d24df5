#!/usr/bin/env bash
# Rewrites cross/startup-functions.txt with the functions that nodes run until they are idle: first those
# of a single node, then those for containers, and then those for a cluster. A node that needs only the
# first groups then maps none of the others.
# Run it when tests/bench/footprint.sh misses the memory budget, and then build again.
#   usage: sudo cross/record-startup-functions.sh target/cross/symbols/skep-VERSION-x86_64
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 BINARY_WITH_SYMBOLS" >&2 && exit 2; }
skep=$(realpath "$1")
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../tests/lib/nodes.sh"
need_packages llvm-nm:llvm

work=$(mktemp -d)
cat >"$work/skep" <<WRAPPER
#!/bin/sh
[ "\$1" != daemon ] || exec python3 "$top/cross/function_order.py" trace "$skep" "$work/called" "\$@"
exec "$skep" "\$@"
WRAPPER
chmod +x "$work/skep"

# Adds the functions that have run since the last call.
end_group() {
  on 1 service ls >/dev/null
  on 1 node ls >/dev/null
  sleep 5
  LC_ALL=C sort -u "$work/called" >>"$work/groups"
}

has_stopped() { [ -z "$(api_of 1 /_ping)" ] && flock --nonblock "$swarm_dir/1/data/lock" true; }

start_nodes 2 "$work/skep"
on 1 init --advertise-addr 10.9.1.1 >/dev/null
swarm_ready 1
busybox_archive "$work/busybox.tar" busybox:local
on 1 image load -q -i "$work/busybox.tar" >/dev/null
on 1 service create -q -d --no-resolve-image --name web --replicas 0 --publish 8080:80 busybox:local \
  httpd -f -p 80 >/dev/null
on 1 service scale -d web=0 >/dev/null
# The second start reads the stored state, as after a boot.
kill "${swarm_pids[1]}"
wait_for "the daemon to stop" has_stopped
machine_start 1
end_group

on 1 service scale web=1 >/dev/null
end_group

on 2 join --token "$(on 1 join-token -q worker)" 10.9.1.1 >/dev/null
swarm_ready 2
on 1 service scale web=2 >/dev/null
end_group
awk '!seen[$0]++' "$work/groups" >cross/startup-functions.txt
stop_nodes
rm -r "$work"
say "cross/startup-functions.txt lists $(wc -l <cross/startup-functions.txt) functions"
