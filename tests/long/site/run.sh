#!/usr/bin/env bash
# Checks on emulated boards that a site forms and repairs itself without a command.
#   usage: sudo tests/long/site/run.sh
#
# Three fresh boards with one site file and wrong clocks boot in random order, and must be Ready
# managers within 30 s of the last boot. They then run PostgreSQL with a standby and an automatic
# failover, and a client on the LAN inserts rows through the floating IP.
#
# Each round destroys one board's card and boots a fresh card, which has no container image. Then:
# - the cluster admits the new manager no earlier than its replacement delay allows;
# - the cluster consists of three Ready managers, has a Current standby, and passes the strict check;
# - if the holder (the board that runs PostgreSQL) survived, PostgreSQL has every row and has not restarted;
# - if the holder was destroyed, PostgreSQL lacks only rows from the 90 s before the power cut.
#
# COUNT (default 20) rounds use a short replacement delay. One more round uses the default of five
# minutes, unless SKIP_DEFAULT_DELAY=1. SEED repeats the boot order and the pauses. SKEP names a binary
# instead of a release build, and CARD selects a card profile. The time limits need an idle machine.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/site.sh
. tests/long/lib/standby.sh
isolate "$@"
export LC_ALL=C

count=${COUNT:-20}
seed=${SEED:-$RANDOM}
[[ $count =~ ^(0|[1-9][0-9]*)$ ]] || die "COUNT must be a number, not '$count'"
[[ $count != 0 || ${SKIP_DEFAULT_DELAY:-} != 1 ]] || die "COUNT=0 with SKIP_DEFAULT_DELAY=1 leaves no round to run"

formation_ms_max=30000
short_delay_seconds=15
default_delay_seconds=300
roles=(standby holder leader third)
# A slow clock by more than a year, a wrong time zone, and a fast clock by three months.
clock_offsets=([1]=$((-400 * 86400)) [2]=$((3 * 3600)) [3]=$((90 * 86400)))
replace_after=$short_delay_seconds
# The fourth board, which has no card.
unused_board=4

print_diagnostics() {
  local n
  for n in "${nodes[@]}"; do card_reset_dirty_limit "$n"; done
  for n in "${nodes[@]}"; do
    board_is_on "$n" || continue
    say "--- pi$n"
    on "$n" info 2>&1 | grep -i warning
    on "$n" node ls || continue
    on "$n" service ps --no-trunc app_db
    on "$n" volume standby ls
    on "$n" check --cluster --strict
  done
  say "FAILED with SEED=$seed"
}

# --- Forming ---

# Compares the first timestamp of a daemon's log with the real time.   usage: verify_clock_offset NODE SECONDS
verify_clock_offset() {
  local time error
  read -r time _ <"$swarm_dir/$1/log"
  error=$(($(date -d "$time" +%s) - EPOCHSECONDS - $2))
  ((error > -300 && error < 300)) || die "the clock of pi$1 shows $time, which is not off by $2 s"
}

form_cluster() {
  local order=(1 2 3) first n booted_at elapsed
  first=$((RANDOM % 3))
  order=("${order[@]:first}" "${order[@]:0:first}")
  ((RANDOM % 2)) || order=("${order[0]}" "${order[2]}" "${order[1]}")
  for n in "${nodes[@]}"; do
    insert_fresh_card "$n"
    set_clock_offset "$n" "${clock_offsets[n]}"
  done
  for n in "${order[@]}"; do
    [ "$n" = "${order[0]}" ] || sleep $((RANDOM % 6))
    booted_at=$(now_ms)
    boot "$n"
  done
  WAIT_SECONDS=180 POLL_SECONDS=0.5 wait_for "the site to form" has_three_ready_managers
  elapsed=$(($(now_ms) - booted_at))
  say "boot order ${order[*]}: three managers are Ready $elapsed ms after the last boot (limit: $formation_ms_max ms)"
  ((elapsed <= formation_ms_max)) || die "the site took $elapsed ms to form"
  for n in "${nodes[@]}"; do
    verify_clock_offset "$n" "${clock_offsets[n]}"
    set_clock_offset "$n" 0
  done
}

# --- PostgreSQL and its client ---

# The standby keeps the default interval, to which the limit of 90 s applies. It leaves out $shared,
# which is the same directory on all boards.
deploy() {
  prepare_postgres
  at_home 1 'mkdir app; cd app; cat >compose.yaml; skep compose up -d' <<YAML
services:
  db:
    image: postgres:local
    pull_policy: never
    command: sh /server
    ports: ["5432:5432"]
    volumes:
      - data:$pgdata
      - {type: bind, source: $shared, target: /shared, x-skep: {standby: false}}
volumes:
  data:
    x-skep:
      standby: {failover_after: 30s}
YAML
  WAIT_SECONDS=180 wait_for PostgreSQL read_tokens
  start_client
  wait_until_healthy
  verify_rows
}

# Without an older row, the limit would allow the loss of every row.
has_row_beyond_loss_limit() {
  local oldest
  read -r oldest _ <"$shared/history"
  (($(now_ms) - oldest > lost_ms_max))
}

# Fails if PostgreSQL lacks a row from outside the 90 s before a power cut.
#   usage: verify_rows_after_failover CUT_START_MS CUT_END_MS
verify_rows_after_failover() {
  local lost=$swarm_dir/lost oldest newest
  collect_lost_rows
  if [ -s "$lost" ]; then
    oldest=$(awk 'NR == 1 { print $1 }' "$lost") newest=$(awk 'END { print $1 }' "$lost")
    say "  the failover lost $(wc -l <"$lost") rows, from the last $(($1 - oldest)) ms (limit: $lost_ms_max ms)"
    (($1 - oldest <= lost_ms_max)) || die "a row from $(($1 - oldest)) ms before the power cut is lost"
    ((newest <= $2)) || die "a row from $((newest - $2)) ms after the power cut is lost"
  else
    say "  the failover lost no row"
  fi
}

# --- Rounds ---

# usage: has_node_other_than JSON_ARRAY_OF_IDS
has_node_other_than() {
  [ "$(api_of "${nodes[0]}" /nodes | jq --argjson known "$1" 'map(.ID) - $known | length > 0')" = true ]
}

# usage: board_with_role holder|standby|leader|third
board_with_role() {
  case $1 in
  holder) holder_board ;;
  standby) standby_board ;;
  leader) leader ;;
  third) boards_except "$(holder_board)" "$(standby_board)" ;;
  esac
}

# Destroys the card of the board with a role. The fresh card boots in the same board, with the same
# host name and address, or in another one.   usage: run_round NAME ROLE same|other
run_round() {
  local delay_seconds=${replace_after:-$default_delay_seconds}
  local victim holder fresh survivors pid known_ids cut_start cut_end admitted_ms
  victim=$(board_with_role "$2") || die "no board has the role '$2'"
  [[ $victim = [1-4] ]] || die "several boards have the role '$2': $victim"
  holder=$(holder_board) || die "PostgreSQL runs on no board"
  pid=$(postmaster_pid)
  fresh=$victim
  if [ "$3" = other ]; then fresh=$unused_board unused_board=$victim; fi
  if [ "$victim" = "$holder" ]; then
    # The pause moves the power cut to a random point between two copies to the standby.
    sleep $((RANDOM % 60))
    WAIT_SECONDS=120 wait_for "a row that the failover must keep" has_row_beyond_loss_limit
  fi
  say "$1 at $SECONDS s: destroying pi$victim ($2; holder pi$holder, leader pi$(leader)), fresh card in pi$fresh"
  known_ids=$(api_of "$victim" /nodes | jq -c 'map(.ID)')
  mapfile -t survivors < <(boards_except "$victim")

  cut_start=$(now_ms)
  board_off "$victim" 2>>"$swarm_dir/$victim/log"
  cut_end=$(now_ms)
  card_destroy "$victim"
  set_boards "${survivors[@]}"
  insert_fresh_card "$fresh"
  # The fresh board is last, because on_manager uses the first.
  set_boards "${survivors[@]}" "$fresh"
  set_clock_offset "$fresh" 0
  boot "$fresh"

  WAIT_SECONDS=$((delay_seconds + 120)) POLL_SECONDS=0.5 \
    wait_for "the cluster to admit pi$fresh" has_node_other_than "$known_ids"
  admitted_ms=$(($(now_ms) - cut_start))
  say "  the cluster admitted pi$fresh after $admitted_ms ms (delay: $delay_seconds s)"
  ((admitted_ms >= delay_seconds * 1000)) || die "the cluster replaced pi$victim before the delay had passed"
  wait_until_healthy
  say "  the cluster was healthy after $(($(now_ms) - cut_start)) ms"

  [ "$victim" != "$holder" ] || verify_rows_after_failover "$cut_start" "$cut_end"
  verify_rows
  if [ "$victim" != "$holder" ]; then
    [ "$(postmaster_pid)" = "$pid" ] || die "PostgreSQL restarted, although its board pi$holder survived"
    say "  PostgreSQL has not restarted, and has all $(wc -l <"$swarm_dir/expected") rows"
  fi
}

# Any manager can become the leader, so every daemon restarts without --replace-after.
use_default_delay() {
  local n
  replace_after=
  for n in "${nodes[@]}"; do
    set_daemon_options "$n"
    restart_daemon "$n"
    wait_for "three Ready managers after the restart of pi$n" has_three_ready_managers
  done
  wait_until_healthy
}

RANDOM=$seed
say "SEED=$seed"
prepare_site 4
form_cluster
deploy

# Both kinds of replacement alternate, and swap their roles after each rotation.
boards=(other same)
for ((round = 0; round < count; round++)); do
  run_round "round $((round + 1))" "${roles[round % 4]}" "${boards[(round + round / 4) % 2]}"
done
if [ "${SKIP_DEFAULT_DELAY:-}" = 1 ]; then
  say "skipped the round with the default delay, because SKIP_DEFAULT_DELAY=1"
else
  use_default_delay
  run_round "the round with the default delay" holder other
fi
say "every round passed, and PostgreSQL has $(wc -l <"$swarm_dir/stored") rows"
