#!/usr/bin/env bash
# Walks at random through a user's chores and single accidents, while a client writes rows. After each
# step, checks.sh checks the guarantees.
#   usage: sudo tests/long/walk/run.sh home|cloud|site [STEP…]
#
#   home    Two boards with a Compose folder and a USB disk
#   cloud   Three VMs behind NAT and a load balancer, with deploys under load
#   site    Three boards with identical cards, revisions from a timer, and a worker on a slow uplink
#
# The file with the setting's name lists its steps. Without a STEP, the walk takes STEPS steps (default 250)
# that SEED (default: a new one) selects. It shortens the intervals, and keeps the rows in a file.
# DEFAULTS=1 selects the default intervals, PostgreSQL, and the speed of real SD cards.
# SKEP names a binary instead of a release build. The logs are in target/long/walk-SETTING-SEED/.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
setting=${1:-}
[[ $setting = @(home|cloud|site) ]] || die "usage: sudo tests/long/walk/run.sh home|cloud|site [STEP…]"
case $setting in
home) . tests/long/walk/home.sh ;;
cloud) . tests/long/walk/cloud.sh ;;
site) . tests/long/walk/site.sh ;;
esac
. tests/long/walk/checks.sh
. tests/long/walk/steps.sh
. tests/long/walk/backups.sh
isolate "$@"
shift

count=${STEPS:-250} seed=${SEED:-$SRANDOM}
[ $# = 0 ] || count=$#
[[ $count =~ ^[1-9][0-9]*$ ]] || die "STEPS must be a positive number, not '$count'"
for step; do
  [ "$(type -t "step_$step")" = function ] || die "unknown step '$step': see tests/long/walk/$setting.sh"
done
say "SEED=$seed"
RANDOM=$seed

start_project "$top/target/long/walk-$setting-$seed"
start_writer
start_backups

for ((number = 1; number <= count; number++)); do
  if [ $# = 0 ]; then choose_step; else step=${!number}; fi
  say "$number: $step (after $SECONDS s)" 2>&1 | tee -a "$log" >&2
  begin_step
  "step_$step"
  check_all
done
say "$count steps passed in $SECONDS s, with $(wc -l <"$acknowledged") acknowledged rows"
