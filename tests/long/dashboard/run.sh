#!/usr/bin/env bash
# Tests the dashboard's page in headless Chromium: on a mock of 50 nodes and 500 tasks, and on three
# real nodes. Saves screenshots in target/long/dashboard/.
#   usage: sudo tests/long/dashboard/run.sh [mock|cluster]…    SKEP names a binary, CHROMIUM a browser.
# shellcheck disable=SC2154 # nodes.sh sets the swarm_ variables.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

[ -n "${CHROMIUM:-}" ] || need_packages chromium:chromium
need_node_modules
need_skep debug
CHROMIUM=${CHROMIUM:-$(command -v chromium)}
export SKEP CHROMIUM SCREENSHOTS=$top/target/long/dashboard
mkdir -p "$SCREENSHOTS"
isolate "$@"

load_shop_image() {
  local root=$swarm_dir/${1//[\/:]/-}
  install -D /bin/busybox "$root/bin/sh"
  ln -s sh "$root/bin/sleep"
  pack_image "$root" "$1" '{"Cmd": ["sleep", "1d"], "Env": ["PATH=/bin"]}' "$(dpkg --print-architecture)"
  load_image "$root.tar"
}

check_listen_warning() {
  local output
  # In the switch's namespace, the port is reachable only from the test's own nodes.
  output=$(on_switch timeout 2 "$SKEP" dashboard --listen 0.0.0.0 2>&1) || :
  [[ $output = "WARNING: 0.0.0.0:7380 serves plain HTTP"*"http://$(hostname):7380/"* ]] ||
    die "--listen 0.0.0.0 printed: $output"
}

test_mock() { node --test-reporter=spec tests/long/dashboard/mock.test.js; }

test_cluster() {
  local image
  start_nodes 3
  check_listen_warning
  swarm_init manager manager
  for image in web:1 web:2 api:1 db:1; do load_shop_image "shop/$image"; done
  echo hunter2 | on 1 secret create hunter2 - >/dev/null
  on 1 stack deploy --detach=false --resolve-image never -c tests/long/dashboard/compose.yaml shop >/dev/null
  SWARM_DIR=$swarm_dir SWITCH_NETNS=${swarm_ns}b node --test-reporter=spec tests/long/dashboard/cluster.test.js
  stop_nodes
}

[ $# -gt 0 ] || set -- mock cluster
for part; do
  declare -F "test_$part" >/dev/null || die "usage: tests/long/dashboard/run.sh [mock|cluster]…"
  "test_$part"
done
