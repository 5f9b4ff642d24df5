#!/usr/bin/env bash
# Applies good and bad revisions of an application to a site of three emulated boards, with power cuts.
#   usage: sudo tests/long/revisions/run.sh
#
# Each round copies a new revision to the cards of all boards, or of one. A timer on each board then runs
# `skep compose update --from DIR --restore-data`. In some rounds a damaged copy arrives first, which must
# be listed as refused and change nothing. In half of the rounds, one board or all three lose power during
# the rollout, or just after it. A client on the LAN inserts rows all the time. After each round:
# - every container, its config, secret and image, and the database's schema belong to one revision;
# - that revision is the last good one, `compose ls` shows it, and it has never fallen;
# - a migration stays only if the revision has worked, or has failed after the project had opened;
# - PostgreSQL has every acknowledged row, except those of the 90 s before a failover;
# - another run of the command on each board changes nothing.
#
# The simulation covers many more faults. This test adds real containers, cards and PostgreSQL.
#
# COUNT (default 8) is the number of revisions after the first. SEED repeats the revisions and the
# choice of the power cuts. SKEP names a binary instead of a release build, and CARD selects a card profile.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/site.sh
. tests/long/revisions/folders.sh
. tests/long/revisions/verify.sh
isolate "$@"
export LC_ALL=C

count=${COUNT:-8}
seed=${SEED:-$RANDOM}
[[ $count =~ ^[1-9][0-9]*$ ]] || die "COUNT must be a positive number, not '$count'"
[[ $seed =~ ^(0|[1-9][0-9]*)$ ]] || die "SEED must be a number, not '$seed'"

update_command='skep compose update --from shop --restore-data --monitor 3 --wait-timeout 120'
timer_seconds=3
settle_seconds_max=300
failover_after_seconds=30

# Each power cut is TARGET:MOMENT:OUTAGE. A long outage exceeds failover_after. The failover waits while the
# project is closed, so it is a cut just after the rollout that shows what the standby has.
power_cuts=(leader:during:short holder:during:long all:during:short holder:after:long)
# A power cut during a rollout comes at most this long after its start.
cut_delay_ms_max=15000

declare -A applied next decks
good_revisions=()
# The failed revisions whose migration must stay.
kept_migrations=()
# The revision in each board's folder, and the process of each board's timer.
folder_revisions=() timer_pids=()
declare -A totals=([good]=0 [bad]=0 [damaged]=0 [cuts]=0 [interrupted]=0 [failovers]=0)

print_diagnostics() {
  local n logs=target/long/revisions-$seed
  mkdir -p "$logs"
  for n in "${nodes[@]}"; do
    card_reset_dirty_limit "$n"
    cp "$swarm_dir/$n/log" "$logs/pi$n-daemon.log"
    cp "$swarm_dir/$n/update.log" "$logs/pi$n-update.log"
  done
  tail -v -n 60 "$swarm_dir"/*/update.log
  for n in "${nodes[@]}"; do
    board_is_on "$n" || continue
    say "--- pi$n"
    on "$n" node ls || continue
    on "$n" compose ls --all
    api_of "$n" '/skep/rollout?name=shop' | jq .
    on "$n" stack ps --no-trunc shop
    on "$n" volume standby ls
    on "$n" volume history shop_data | tail -n 15
    on "$n" check --cluster --strict
    break
  done
  say "FAILED in revision ${next[revision]:-1} with SEED=$seed; the whole logs are in $logs"
}

# --- Random choices ---

# Sets a variable to one of the choices. Each choice comes up once before any is repeated, so that a short
# run covers them all. Subshells have their own RANDOM, so this cannot print its result.
#   usage: draw VARIABLE CHOICE…
draw() {
  local deck index
  read -ra deck <<<"${decks[$1]:-${*:2}}"
  index=$((RANDOM % ${#deck[@]}))
  printf -v "$1" %s "${deck[index]}"
  unset 'deck[index]'
  decks[$1]=${deck[*]}
}

# Sets `next` to a successor of the applied revision.   usage: plan_revision NUMBER good|bad DAMAGE
plan_revision() {
  local key fault=none changes_schema changes_db archive worker
  for key in "${!applied[@]}"; do next[$key]=${applied[$key]}; done
  [ "$2" = good ] || draw fault "${faults[@]}"
  draw changes_schema yes yes yes yes no
  draw changes_db yes no no no
  draw archive none none none same-tag new-tag
  draw worker absent absent stateless dependent
  [[ $fault != @(damaging-migration|crashing-app) ]] || changes_schema=yes
  # The previous revision must be able to read the data that this fault leaves.
  [ "$fault" != late-crashing-service ] || changes_schema=no
  if [[ $archive = none && ($fault = bad-image || $3 = *-archive) ]]; then archive=same-tag; fi

  next[revision]=$1 next[fault]=$fault next[worker]=$worker
  [ "$changes_schema" = no ] || next[schema]=$1 next[migrations]+=" $1"
  [ "$changes_db" = no ] || next[db]=$1
  [ "$archive" = none ] || next[image]=$1
  [ "$archive" != new-tag ] || next[tag]=$1
  say "revision $1 at $SECONDS s: $2, fault $fault, migration $changes_schema, new db $changes_db," \
    "archive $archive, worker ${applied[worker]} to $worker"
}

mark_applied() {
  local key
  for key in "${!next[@]}"; do applied[$key]=${next[$key]}; done
  good_revisions+=("${next[revision]}")
}

# --- The folders and the command ---

# Replaces the folder on the cards of boards.   usage: deliver FOLDER NODE…
deliver() {
  local n
  for n in "${@:2}"; do
    rm -rf "$swarm_dir/$n/data/home/shop"
    cp -r "$1" "$swarm_dir/$n/data/home/shop"
    card_sync "$n"
    folder_revisions[n]=${next[revision]}
  done
}

# Runs the command until the file timers.stop exists, and at least once. The timer is in the board's
# cgroup, so that it shares the board's limits and ends in a power cut.   usage: run_timer NODE
run_timer() {
  local dir=$swarm_dir/$1 code
  cgroup_enter "$1"
  while :; do
    echo "--- $(date +%T.%3N) start with revision ${folder_revisions[$1]}"
    code=0
    at_home "$1" "$update_command" || code=$?
    echo "--- $(date +%T.%3N) exit status $code"
    echo $code >>"$dir/exit-statuses"
    [ -e "$swarm_dir/timers.stop" ] || sleep $timer_seconds
    [ ! -e "$swarm_dir/timers.stop" ] || return 0
  done
}

start_timer() {
  : >"$swarm_dir/$1/exit-statuses"
  run_timer "$1" >>"$swarm_dir/$1/update.log" 2>&1 </dev/null &
  timer_pids[$1]=$!
}

start_timers() {
  local n
  rm -f "$swarm_dir/timers.stop"
  for n in "${nodes[@]}"; do start_timer "$n"; done
}

# Lets the running commands finish.
stop_timers() {
  touch "$swarm_dir/timers.stop"
  WAIT_SECONDS=$settle_seconds_max wait_for "the commands to end" are_gone "${timer_pids[@]}"
}

# Runs the command once on all boards at the same time.
run_once() {
  local n
  touch "$swarm_dir/timers.stop"
  for n in "${nodes[@]}"; do start_timer "$n"; done
  stop_timers
}

# A folder that is newer than the last good revision is damaged or bad.
expected_exit_status() { echo $((folder_revisions[$1] > applied[revision])); }

# usage: verify_exit_statuses NODE…
verify_exit_statuses() {
  local n
  for n; do
    assert_equal "the exit status on pi$n, whose folder has revision ${folder_revisions[n]}" \
      "$(<"$swarm_dir/$n/exit-statuses")" "$(expected_exit_status "$n")"
  done
}

# usage: verify_run_changes_nothing LISTING_AFTERWARDS
verify_run_changes_nothing() {
  print_state >"$swarm_dir/state"
  run_once
  verify_exit_statuses "${nodes[@]}"
  print_state | diff "$swarm_dir/state" - >&2 || die "a run that has nothing to apply changed the project"
  verify_listed_revision "$1"
}

lists_revision() { [ "$(listed_revision 1)" = "$1" ]; }

# --- Power cuts ---

# Prints the phase of the next revision's rollout. Fails until that has begun.
rollout_phase() {
  api_of 1 '/skep/rollout?name=shop' | jq -er --argjson number "${next[revision]}" \
    'select(.Revision.Number == $number) | .Phase // "applying"'
}

has_rollout_ended() { [[ $(rollout_phase) = @(completed|rolled-back|halted) ]]; }

# Waits until a time, or until the rollout has ended.   usage: wait_for_moment TIME_MS
wait_for_moment() {
  until has_rollout_ended || (($(now_ms) >= $1)); do sleep 0.1; done
}

# Cuts the power of boards, and ends their timers.   usage: cut_power NODE…
cut_power() {
  local n pids=()
  for n; do mapfile -t -O ${#pids[@]} pids < <(echo "${timer_pids[n]}" && descendants "${timer_pids[n]}"); done
  for n; do disown "${timer_pids[n]}"; done
  # board_off kills the commands last. They must not react to the loss of their daemon before that.
  kill -STOP "${pids[@]}" 2>/dev/null || :
  board_off "$@" 2>>"$swarm_dir/$1/log" || die "cannot switch off boards $*"
  # board_off misses a timer that has only just started, and has not entered its board yet.
  kill -KILL "${pids[@]}" 2>/dev/null || :
  for n; do echo "--- $(date +%T.%3N) power cut" >>"$swarm_dir/$n/update.log"; done
}

# Starts the timers, cuts the power, and returns once the boards and their timers run again. Sets cut_ms to
# a time at which the boards were off.
attempt_with_power_cut() {
  local power_cut target moment outage victims delay_ms outage_seconds first_to_boot=$((RANDOM % 3)) start_ms phase n
  draw power_cut "${power_cuts[@]}"
  IFS=: read -r target moment outage <<<"$power_cut"
  delay_ms=$((RANDOM * cut_delay_ms_max / 32768))
  [ "$moment" = during ] || delay_ms=$((settle_seconds_max * 1000))
  outage_seconds=$((RANDOM % 15))
  [ "$outage" = short ] || outage_seconds=$((outage_seconds + failover_after_seconds + 15))
  case $target in
  holder) victims=("$(holder_board)") ;;
  leader) victims=("$(leader)") ;;
  all) victims=("${nodes[@]:first_to_boot}" "${nodes[@]:0:first_to_boot}") ;;
  esac

  start_timers
  WAIT_SECONDS=$settle_seconds_max wait_for "the rollout to begin" rollout_phase
  start_ms=$(now_ms)
  wait_for_moment $((start_ms + delay_ms))
  phase=$(rollout_phase)
  has_rollout_ended || totals[interrupted]=$((totals[interrupted] + 1))
  say "  power cut of $target (${victims[*]/#/pi}) at $(($(now_ms) - start_ms)) ms, in the phase $phase, for $outage_seconds s"
  cut_power "${victims[@]}"
  cut_ms=$(now_ms)
  totals[cuts]=$((totals[cuts] + 1))

  sleep "$outage_seconds"
  for n in "${victims[@]}"; do
    boot "$n"
    start_timer "$n"
  done
}

# --- Rounds ---

# A failed revision fails the strict check, so this uses the plain one.
is_ready_for_revision() { has_three_ready_managers && standby_board && on_manager check --cluster; }

wait_until_ready_for_revision() {
  WAIT_SECONDS=$settle_seconds_max POLL_SECONDS=1 \
    wait_for "three Ready managers, a Current standby and the cluster check" is_ready_for_revision
}

# Without a power cut, one run of the command must suffice.   usage: attempt_undisturbed RECIPIENT…
attempt_undisturbed() {
  run_once
  verify_exit_statuses "$@"
}

# Lets the timers run until the revision is applied or has failed, and waits for the containers that the
# power cut has ended.   usage: settle EXPECTED_LISTING
settle() {
  WAIT_SECONDS=$settle_seconds_max POLL_SECONDS=1 wait_for "the listed revision to be '$1'" lists_revision "$1"
  stop_timers
  wait_until_ready_for_revision
  WAIT_SECONDS=120 POLL_SECONDS=1 poll has_expected_containers || verify_services
  POLL_SECONDS=1 poll read_application || verify_data
}

# usage: verify_cluster_check good|bad
verify_cluster_check() {
  if [ "$1" = good ]; then
    wait_until_healthy
  else
    assert_refused "evision ${next[revision]}" on_manager check --cluster --strict
  fi
}

# The runs on the other boards must not end a refusal.   usage: offer_damaged_folder FOLDER DAMAGE RECIPIENT…
offer_damaged_folder() {
  local refused=${next[revision]}
  # The files of this folder do not load, so its number is unknown.
  [ "$2" != missing-secret ] || refused=${applied[revision]}
  say "  a damaged copy arrives first: $2"
  cp -r "$1" "$1.damaged"
  damage_folder "$1.damaged" "$2"
  deliver "$1.damaged" "${@:3}"
  verify_run_changes_nothing "${applied[revision]} ($refused refused)"
  verify_refusals "${@:3}"
  rm -r "$1.damaged"
  totals[damaged]=$((totals[damaged] + 1))
}

# usage: run_round REVISION
run_round() {
  local folder=$swarm_dir/revision previous=${applied[revision]} recipients=("${nodes[@]}")
  local kind outcome is_damaged damage=none delivery holder listing start_ms cut_ms failover_ms=
  draw kind good:cut good:undisturbed bad:cut bad:undisturbed
  outcome=${kind%:*}
  draw is_damaged yes no no no
  [ "$is_damaged" = no ] || draw damage "${damages[@]}"
  draw delivery all all all one
  [ "$delivery" = all ] || recipients=($((RANDOM % 3 + 1)))
  plan_revision "$1" "$outcome" "$damage"
  holder=$(holder_board) || die "PostgreSQL runs on no board"
  say "  folder on ${recipients[*]/#/pi}; holder pi$holder, standby pi$(standby_board), leader pi$(leader)"
  observe listed-revisions watch_revision

  write_folder "$folder"
  [ "$damage" = none ] || offer_damaged_folder "$folder" "$damage" "${recipients[@]}"
  deliver "$folder" "${recipients[@]}"
  rm -r "$folder"
  listing="$previous ($1 failed)"
  if [ "$outcome" = good ]; then
    listing=$1
    mark_applied
  fi
  [ "${next[fault]}" != late-crashing-service ] || kept_migrations+=("$1")

  start_ms=$(now_ms)
  if [ "${kind#*:}" = cut ]; then
    attempt_with_power_cut
    settle "$listing"
  else
    attempt_undisturbed "${recipients[@]}"
  fi
  if [[ ${kind#*:} = cut && $(holder_board) != "$holder" ]]; then
    say "  the data failed over to pi$(holder_board)"
    totals[failovers]=$((totals[failovers] + 1))
    failover_ms=$cut_ms
  fi

  verify_listed_revision "$listing"
  verify_services
  verify_stored_configs
  verify_data
  verify_run_changes_nothing "$listing"
  verify_refusals
  verify_lost_rows "$failover_ms"
  verify_revision_history "$previous"
  wait_until_ready_for_revision
  verify_cluster_check "$outcome"
  totals[$outcome]=$((totals[$outcome] + 1))
  say "  the site runs revision $listing after $(($(now_ms) - start_ms)) ms; $(wc -l <"$swarm_dir/lost") rows were lost"
}

form_site() {
  local n
  prepare_site 3
  for n in "${nodes[@]}"; do
    insert_fresh_card "$n"
    set_clock_offset "$n" 0
    boot "$n"
  done
  WAIT_SECONDS=180 POLL_SECONDS=0.5 wait_for "the site to form" has_three_ready_managers
  architecture=$(api_of 1 /version | jq -er .Arch)
  load_images
}

deploy_first_revision() {
  next=([revision]=1 [fault]=none [schema]=1 [migrations]=1 [db]=1 [image]=1 [tag]=1 [worker]=absent)
  write_folder "$swarm_dir/revision"
  deliver "$swarm_dir/revision" "${nodes[@]}"
  rm -r "$swarm_dir/revision"
  mark_applied
  start_timers
  settle 1
  start_client
  wait_until_healthy
  verify_services
  verify_data
  verify_rows
}

say "SEED=$seed"
form_site
deploy_first_revision
RANDOM=$seed
for ((revision = 2; revision <= count + 1; revision++)); do run_round $revision; done

say "$count revisions passed in $SECONDS s: ${totals[good]} good, ${totals[bad]} bad, ${totals[damaged]} damaged at first;" \
  "${totals[cuts]} power cuts, ${totals[interrupted]} of them during a rollout; ${totals[failovers]} failovers"
# Such a run has had every kind of power cut.
if ((totals[cuts] >= ${#power_cuts[@]})); then
  ((totals[interrupted] > 0)) || die "all power cuts came after the rollout"
  ((totals[failovers] > 0)) || die "no power cut caused a failover"
fi
