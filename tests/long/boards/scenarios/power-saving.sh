# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# For ten minutes every board is on Wi-Fi with power saving, which delays the frames that it receives.
. tests/long/boards/lib/endurance.sh

prepare_endurance
for n in "${nodes[@]}"; do power_saving_on "$n"; done
run_endurance
