#!/usr/bin/env bash
# Walks at random through a user's chores and single accidents on two emulated boards, while a client
# writes rows. steps.sh and backups.sh have the steps, and checks.sh what must hold after each.
#   usage: sudo tests/long/walk/run.sh [STEP…]
# Without arguments, it takes STEPS steps (default 200) that depend only on SEED (default: a new one).
# SKEP names a binary instead of a release build. The output of all commands is in target/long/walk.log.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/boards/lib/boards.sh
. tests/lib/registry.sh
. tests/long/walk/project.sh
. tests/long/walk/steps.sh
. tests/long/walk/backups.sh
. tests/long/walk/checks.sh
isolate "$@"

seed=${SEED:-$SRANDOM}
say "SEED=$seed"
RANDOM=$seed

start_project "$top/target/long/walk.log"
start_client
start_backups

count=${STEPS:-200}
[ $# = 0 ] || count=$#
for ((number = 1; number <= count; number++)); do
  if [ $# = 0 ]; then choose_step; else step=${!number}; fi
  [ "$(type -t "step_$step")" = function ] || die "unknown step '$step': see tests/long/walk/steps.sh"
  say "$number: $step (after $SECONDS s)" | tee -a "$log"
  "step_$step"
  check_all
done
say "$count steps passed, with $(wc -l <"$acknowledged") acknowledged rows"
