#!/usr/bin/env bash
# Runs the same projects and command lines under Docker Compose on one host and under `skep compose`
# on one manager and two workers, and compares what the application and the user observe.
#   usage: sudo tests/long/compose/run.sh [GROUP…]
#   GROUP is `timing` or the name of a script in tests/long/compose/groups/, without `.sh`.
#   SKEP names a binary. WAIT_SECONDS (default 60) limits each wait, and a command may take twice as long.
# The values and transcripts of both sides are written to target/long/compose/.
#
# `timing` alternates `up -d` of ten services and `run --rm` for five rounds, and fails if skep is
# slower. The services publish no ports; with ports, an unchanged `up` also asks each node for its
# warnings. The script needs an idle machine.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh
. tests/long/lib/engine.sh
. tests/long/compose/images.sh
. tests/long/compose/observe.sh
. tests/long/compose/timing.sh

mapfile -t groups < <(basename -s .sh tests/long/compose/groups/*.sh && echo timing)
[ $# -gt 0 ] || set -- "${groups[@]}"
for group; do [[ " ${groups[*]} " = *" $group "* ]] || die "no group '$group'; there are: ${groups[*]}"; done
need_packages iptables:iptables python3:python3 script:bsdutils
need_registry
need_engine
need_skep release
isolate "$@"

results=$top/target/long/compose
rm -rf "$results"
mkdir -p "$results"
export LC_ALL=C REGISTRY=10.9.1.100:5000
export IMAGE=$REGISTRY/app:1

# Hides the project directories from the workers, so that a bind on the wrong node is empty.
run_daemon() {
  mkdir -p "$swarm_dir/skep"
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  exec_on "$1" unshare --mount --propagation slave sh -ec '
    [ "$(hostname)" = pi1 ] || mount -t tmpfs tmpfs "$0"
    exec "$@"' "$swarm_dir/skep" "$SKEP" "${@:2}"
}

print_diagnostics() {
  local n
  for n in "${nodes[@]}"; do cp -v "$swarm_dir/$n/log" "$results/pi$n.log"; done
}

stop_services() { engine_stop; }

side_pids=()
swarm_options=(--insecure-registry "$REGISTRY")
start_nodes 3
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
python3 tests/long/compose/flags.py "$tools/docker-compose/bin/docker-compose" "$SKEP" || failed=1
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
