#!/usr/bin/env bash
# Starts emulated boards, and a shell in which to apply faults. Leaving the shell removes them.
#   usage: sudo tests/long/boards/shell.sh [one-manager|three-managers|one-worker|two-managers]
# The last two have two boards. SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/boards/lib/boards.sh
isolate "$@"

start_boards "${1:-one-manager}"
cat <<HELP
The board piN is at 10.9.1.N, and its log is $swarm_dir/N/log.
tests/long/boards/lib has these functions, and more:

  on 1 node ls                    runs skep on a board
  at_home 1 'skep compose up -d'  runs a shell command in a board's own home folder
  on_switch curl 10.9.1.1:8080    runs a client on the LAN
  deploy_web 9 80                 nine web servers of 80 MB, on port 8080
  deploy_databases                PostgreSQL, Mosquitto and their clients
  drop_out 2 4                    drops the frames of pi2 for 4 s
  switch_off; switch_on           every board loses its carrier
  power_saving_on 2               Wi-Fi power saving, until power_saving_off 2
  board_off 1 2 3; board_on 1     a power cut, and a boot
  card_profile stalling 1 2 3     or fast, a1, cheap
  card_fill 3; card_free 3        a full card
  card_written_bytes 2            writes at the block layer
  placement web; containers       where tasks run
HELP
{
  declare -f
  declare -p "${!swarm_@}" hostname_prefix nodes managers shared pgdata postgres client_node board_memory_bytes NOT_RUN
  # A failed function must not end the shell.
  echo 'die() { say "error: $*"; kill -INT $$; }'
  echo "PS1='boards> '"
} >"$swarm_dir/bashrc"
bash --rcfile "$swarm_dir/bashrc" -i || :
