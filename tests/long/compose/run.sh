#!/usr/bin/env bash
# Runs the same projects and command lines under Docker Compose on one host and under `skep compose`
# on one manager and two workers, and compares what the application and the user observe.
#   usage: sudo tests/long/compose/run.sh [GROUP…]
#   GROUP is `timing` or the name of a script in tests/long/compose/groups/, without `.sh`.
#   SKEP names a binary. WAIT_SECONDS (default 60) limits each wait, and a command may take twice as long.
# The values and transcripts of both sides are written to target/long/compose/.
#
# `timing` alternates `up -d` of ten services for five rounds, and fails if skep is slower. A cold
# `up` has the image but no container. The services publish no ports; with ports, an unchanged `up`
# also asks each node for its warnings. The script needs an idle machine without Docker.
set -euo pipefail
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/swarm.sh
. tests/long/lib/nodes.sh
. tests/lib/registry.sh
. tests/long/lib/images.sh
. tests/long/lib/install.sh
. tests/long/compose/engine.sh
. tests/long/compose/images.sh
. tests/long/compose/observe.sh
. tests/long/compose/timing.sh

mapfile -t groups < <(basename -s .sh tests/long/compose/groups/*.sh && echo timing)
[ $# -gt 0 ] || set -- "${groups[@]}"
for group; do [[ " ${groups[*]} " = *" $group "* ]] || die "no group '$group'; there are: ${groups[*]}"; done
need_root "$0"
# skep would mount that engine's socket into the test's containers.
[ ! -e /var/run/docker.sock ] || not_run "this machine has /var/run/docker.sock; use one without Docker"
need_packages ip:iproute2 nft:nftables iptables:iptables runc:runc curl:curl jq:jq busybox:busybox-static \
  pgrep:procps python3:python3 script:bsdutils
need_registry
need_engine
if [ -z "${SKEP:-}" ]; then
  need_rust
  cargo build --quiet --release
  SKEP=$(built_skep release)
fi
SKEP=$(realpath "$SKEP")

results=$top/target/long/compose
rm -rf "$results"
mkdir -p "$results"
export LC_ALL=C REGISTRY=10.9.1.100:5000
export IMAGE=$REGISTRY/app:1
unset "${!COMPOSE_@}" "${!DOCKER_@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

on_switch() { nsenter "--net=/run/netns/${swarm_ns}b" "$@"; }

# Hides the project directories from the workers, so that a bind on the wrong node is empty.
machine_start() {
  mkdir -p "$swarm_dir/skep"
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  nsenter "--net=/run/netns/$swarm_ns$1" unshare --uts --mount --propagation slave sh -ec '
    hostname "$0"
    [ "$0" = pi1 ] || mount -t tmpfs tmpfs "$1"
    shift
    exec "$@"' "pi$1" "$swarm_dir/skep" \
    "$SKEP" daemon --data-root "$swarm_dir/$1/data" --exec-root "$swarm_dir/$1/exec" \
    --insecure-registry "$REGISTRY" >>"$swarm_dir/$1/log" 2>&1 </dev/null &
  swarm_pids[$1]=$!
  wait_for "the daemon of pi$1" on "$1" version
}

clean_up() {
  set +e
  local n pid
  for pid in "${side_pids[@]}"; do kill "$pid"; done
  for n in 1 2 3; do cp "$swarm_dir/$n/log" "$results/pi$n.log"; done
  engine_stop
  registry_stop "$swarm_dir/registry"
  boards_stop
  give_back
}

side_pids=()
swarm_start "$SKEP" 3
trap clean_up EXIT
export DOCKER_HOST=unix://$swarm_dir/engine/docker.sock DOCKER_CONFIG=$swarm_dir/client
export SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock
# The switch is the registry, a client on the LAN, the router, and a client behind the router.
for address in 10.9.1.100/24 10.9.1.254/24 203.0.113.5/32; do on_switch ip addr add $address dev br0; done
on_switch ip link set lo up
swarm_init worker worker
engine_start
registry_start "$swarm_dir/registry" "$REGISTRY" nsenter "--net=/run/netns/${swarm_ns}b"
push_images

failed=0
compared=()
for group; do
  [ "$group" != timing ] || continue
  began=$SECONDS
  for side in docker skep; do
    run_group &
    side_pids+=($!)
  done
  for pid in "${side_pids[@]}"; do wait "$pid" || failed=1; done
  side_pids=()
  compared+=("$group")
  say "$group: $((SECONDS - began)) s"
done
[ ${#compared[@]} = 0 ] || python3 tests/long/compose/compare.py "$results" "${compared[@]}" || failed=1
[[ " $* " != *" timing "* ]] || compare_timing
[ $failed = 0 ] || die "the comparison failed; see the transcripts in $results"
