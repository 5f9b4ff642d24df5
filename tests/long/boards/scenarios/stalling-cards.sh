# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# For ten minutes every card stalls its writes for 1 to 3 s, with 0.1 s between the stalls.
. tests/long/boards/lib/endurance.sh

prepare_endurance
card_profile stalling 1 2 3
run_endurance
