#!/usr/bin/env bash
# Runs unmodified Docker clients against one manager and two workers. Each check installs its client
# into target/tools, and is reported as not run if that fails.
#   usage: sudo tests/long/clients/run.sh [CHECK…]          SKEP names a binary.
#   CHECK is one of: docker20 docker28 docker29 sdk prometheus traefik ansible skopeo
set -euo pipefail
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/stages.sh
. tests/lib/swarm.sh
. tests/long/lib/nodes.sh
. tests/lib/registry.sh
. tests/long/lib/images.sh
. tests/long/lib/install.sh
. tests/long/clients/lib.sh
. tests/long/clients/docker_cli.sh
. tests/long/clients/prometheus.sh
. tests/long/clients/traefik.sh
. tests/long/clients/python.sh
. tests/long/clients/skopeo.sh

[ $# -gt 0 ] || set -- docker20 docker28 docker29 sdk prometheus traefik ansible skopeo
for check; do declare -F "stage_$check" >/dev/null || die "no check '$check'; see the top of $0"; done
need_root "$0"
need_packages ip:iproute2 nft:nftables runc:runc curl:curl jq:jq busybox:busybox-static pgrep:procps
if [ -z "${SKEP:-}" ]; then
  need_rust
  cargo build --quiet
  SKEP=$(built_skep debug)
fi

swarm_options=(--metrics-addr "0.0.0.0:$METRICS_PORT")
swarm_start "$SKEP" 3
trap 'set +e; boards_stop; give_back' EXIT
ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
ip -n "${swarm_ns}b" link set lo up
swarm_init worker worker
# A client that is given no socket still reaches only this cluster.
unset DOCKER_API_VERSION DOCKER_CONTEXT DOCKER_TLS_VERIFY DOCKER_CERT_PATH
DOCKER_HOST=$(host_of 1)
export DOCKER_HOST DOCKER_CONFIG=$swarm_dir/docker
pack_web_image

begin_stages "$swarm_dir/results"
for check; do
  remove_everything
  # A failed check does not prevent the others.
  set +e
  (run_stage "$check")
  status=$?
  set -e
  [ $status = 0 ] || print_diagnostics >&2 || :
done
print_summary "$@"
! grep -q FAILED "$stage_results" || exit 1
! grep -q 'NOT RUN' "$stage_results" || not_run "some clients are not available"
