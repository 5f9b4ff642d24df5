#!/usr/bin/env bash
# The main job on a fresh machine: builds skep and shows a swarm of three machines, each a network
# namespace of this one: it forms, runs a service that answers, scales and heals, and gets over the loss
# of a node and of its leader. Leaves the machines running; --clean stops them and removes every trace.
# Touches neither a skep that is installed here nor this machine's network.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh

case ${1:-} in
  '' | --clean) ;;
  -h | --help)
    say "usage: sudo tests/demo.sh [--clean]"
    exit 0
    ;;
  *) die "unknown argument: $1 (usage: tests/demo.sh [--clean])" ;;
esac
need_root tests/demo.sh
if [ "${1:-}" = --clean ]; then
  # Reuses the binary that started the demo.
  skep=$(ls -t target/*/demo/skep 2>/dev/null | head -n 1) || skep=
  [ -z "$skep" ] || exec "$skep" demo --clean
fi
trap give_back EXIT
need_packages gcc:gcc make:make ip:iproute2 nft:nftables runc:runc /usr/bin/sqlite3:sqlite3
need_rust
say "building (some minutes the first time)"
cargo build --profile demo --quiet --bin skep
skep=$(built_skep demo)

if [ "${1:-}" = --clean ]; then
  exec "$skep" demo --clean
fi
"$skep" demo
say
say "In the commands above, replace skep with ${skep@Q}"
say "That binary is not optimised. To install skep, follow the Install section of README.md."
say "Remove the machines: sudo tests/demo.sh --clean"
