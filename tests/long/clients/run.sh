#!/usr/bin/env bash
# Runs unmodified Docker clients against one manager and two workers. Each check installs its client
# into target/tools, and is reported as not run if that fails.
#   usage: sudo tests/long/clients/run.sh [CHECK…]          SKEP names a binary.
#   CHECK is one of: docker20 docker28 docker29 sdk prometheus traefik ansible skopeo
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/stages.sh
. tests/lib/registry.sh
. tests/long/clients/lib.sh
. tests/long/clients/docker_cli.sh
. tests/long/clients/prometheus.sh
. tests/long/clients/traefik.sh
. tests/long/clients/python.sh
. tests/long/clients/skopeo.sh

[ $# -gt 0 ] || set -- docker20 docker28 docker29 sdk prometheus traefik ansible skopeo
for check; do declare -F "stage_$check" >/dev/null || die "no check '$check'; see the top of $0"; done
need_skep debug

need_client() {
  case $1 in
  docker*) need_docker_version "${1#docker}" ;;
  sdk) need_pypi sdk docker ;;
  prometheus) need_prometheus ;;
  traefik) need_conda traefik 'traefik>=3' traefik ;;
  ansible) need_pypi ansible ansible docker jsondiff && need_docker_version 28 ;;
  skopeo) need_registry ;;
  esac
}

for check; do (need_client "$check") || say "$check will not run"; done
isolate "$@"

swarm_options=(--metrics-addr "0.0.0.0:$METRICS_PORT")
start_nodes 3
ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
ip -n "${swarm_ns}b" link set lo up
swarm_init worker worker
# A client that is given no socket still reaches only this cluster.
DOCKER_HOST=$(host_of 1)
export DOCKER_HOST DOCKER_CONFIG=$swarm_dir/docker
pack_web_image

stage_results=$swarm_dir/results
for check; do
  remove_everything
  run_stage "$check"
  [ "$(outcome_of "$check")" != FAILED ] || print_diagnostics >&2 || :
done
print_summary "$@"
none_failed "$@"
! grep -q 'NOT RUN' "$stage_results" || not_run "some clients are not available"
