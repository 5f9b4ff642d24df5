#!/usr/bin/env bash
# Rewrites cross/startup-functions.txt with the functions that a manager and a worker run until they
# are idle. Run it when tests/bench/footprint.sh misses the memory budget, and then build again.
#   usage: sudo cross/record-startup-functions.sh target/cross/symbols/skep-VERSION-x86_64
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 BINARY_WITH_SYMBOLS" >&2 && exit 2; }
skep=$(realpath "$1")
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/node.sh
. tests/lib/swarm.sh
need_root cross/record-startup-functions.sh
need_packages ip:iproute2 nft:nftables runc:runc curl:curl busybox:busybox-static llvm-nm:llvm jq:jq

work=$(mktemp -d)
cat >"$work/skep" <<WRAPPER
#!/bin/sh
[ "\$1" != daemon ] || exec python3 "$top/cross/function_order.py" trace "$skep" "$work/called" "\$@"
exec "$skep" "\$@"
WRAPPER
chmod +x "$work/skep"

swarm_start "$work/skep" 2
swarm_init worker
busybox_archive "$work/busybox.tar" busybox:local
on 1 image load -q -i "$work/busybox.tar" >/dev/null
on 1 service create -q -d --no-resolve-image --name web --replicas 0 --publish 8080:80 busybox:local \
  httpd -f -p 80 >/dev/null
on 1 service scale web=2 >/dev/null
on 1 service ls >/dev/null
on 1 node ls >/dev/null
sleep 5
LC_ALL=C sort -u "$work/called" >cross/startup-functions.txt
swarm_stop
rm -r "$work"
say "cross/startup-functions.txt lists $(wc -l <cross/startup-functions.txt) functions"
