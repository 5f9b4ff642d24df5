#!/usr/bin/env bash
# Runs one scenario on new boards, and appends its figures to a file. run.sh calls this.
#   usage: sudo tests/long/boards/scenario.sh SCENARIO TOPOLOGY FIGURES_FILE
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/boards/lib/boards.sh
. tests/long/boards/lib/figures.sh
isolate "$@"

scenario=$1 topology=$2 figures=$3
case $scenario/$topology in
two-boards/one-manager) topology=one-worker ;;
two-boards/three-managers) topology=two-managers ;;
esac
start_boards "$topology"
say "the boards are ready after $SECONDS s"
# shellcheck source=/dev/null
. "tests/long/boards/scenarios/$scenario.sh"
[ "$missed_targets" = 0 ] || die "missed targets: $missed_targets"
