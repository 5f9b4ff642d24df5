#!/usr/bin/env bash
# Checks on emulated boards that a short outage costs no more than the outage.
#   usage: sudo tests/long/boards/run.sh [SCENARIO…] [one-manager|three-managers]      (default: all)
#
# The scenario two-boards runs each topology without its third board.
# SKEP names a binary instead of a release build. SHORT=1 shortens the long faults, for a first look.
# FAULT_SECONDS (default 600) is the length of stalling-cards and power-saving. CARD=cheap replaces the
# A1 cards. The time limits need an otherwise idle machine.
#
# The files in scenarios/ describe the scenarios. Each gets new boards, because a cluster remembers
# earlier faults. The script continues after a failure, and ends with a table of figures. The logs are
# in target/long/boards/. To apply faults by hand, use shell.sh.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

all=(control drop-outs switch-off power-cut two-boards leak no-room standby full-card node-death crash-loop
  stalling-cards power-saving)
scenarios=() topologies=()
for argument; do
  if [[ $argument = @(one-manager|three-managers) ]]; then
    topologies+=("$argument")
  elif [[ " ${all[*]} " = *" $argument "* ]]; then
    scenarios+=("$argument")
  else
    die "unknown argument '$argument': use one-manager, three-managers, or one of ${all[*]}"
  fi
done
[ ${#scenarios[@]} != 0 ] || scenarios=("${all[@]}")
[ ${#topologies[@]} != 0 ] || topologies=(one-manager three-managers)
# Installs and builds once, before the scenarios run side by side.
. tests/long/boards/lib/boards.sh
out=$top/target/long/boards
mkdir -p "$out"
trap give_back EXIT

# usage: run_scenario SCENARIO TOPOLOGY
run_scenario() {
  local files=$out/$1-$2 start=$SECONDS outcome=passed
  : >"$files.figures"
  echo "$1 $2: interrupted" >"$files.outcome"
  tests/long/boards/scenario.sh "$1" "$2" "$files.figures" >"$files.log" 2>&1 </dev/null ||
    outcome="FAILED, $(grep -m 1 '^error: ' "$files.log" || echo "see $files.log")"
  echo "$1 $2 ($((SECONDS - start)) s): $outcome" | tee "$files.outcome"
}

# Boards mostly wait, so both topologies run side by side, as do the three ten-minute scenarios.
# node-death measures fractions of a second, and runs alone.
previous=
for scenario in "${scenarios[@]}"; do
  [[ $previous = @(crash-loop|stalling-cards) && $scenario = @(stalling-cards|power-saving) ]] || wait
  for topology in "${topologies[@]}"; do
    run_scenario "$scenario" "$topology" &
    [ "$scenario" != node-death ] || wait
  done
  previous=$scenario
done
wait

results=()
for scenario in "${scenarios[@]}"; do results+=("${topologies[@]/#/$out/$scenario-}"); done
printf '\n%-14s %-14s %-50s %8s %8s\n' SCENARIO TOPOLOGY "FIGURE${SHORT:+ (shortened faults)}" MEASURED TARGET
cat "${results[@]/%/.figures}"
echo
cat "${results[@]/%/.outcome}"
! grep -qv ': passed$' "${results[@]/%/.outcome}" || die "a scenario failed: the logs are in $out"
