# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The steps that several settings have. Each sets what the checks expect afterwards. To recover, a step may
# run only the user's nightly update, and commands that skep has printed or that the manual names.
# backups.sh has the steps about backups, and outages.sh those that need three managers.

nightly="skep compose update --restore-data $monitor_option"

# A subshell would not advance $RANDOM.
choose_step() {
  local names
  read -rd '' -a names <<<"${steps[$state]}" || :
  step=${names[RANDOM % ${#names[@]}]}
}

# Sets $chosen to a random manager other than these.   usage: choose_manager [NODE…]
choose_manager() {
  local n candidates=()
  for n in "${managers[@]}"; do [[ " $* " = *" $n "* ]] || candidates+=("$n"); done
  chosen=${candidates[RANDOM % ${#candidates[@]}]}
}

# Marks a step in which requests may fail, because no task serves or a node stops without notice.
interrupts_traffic() { is_traffic_interrupted=true; }

# --- Chores ---

step_up() {
  deploy
  state=running
}

step_down() {
  interrupts_traffic
  chore 'skep compose down'
  state=down
}

step_stop() {
  interrupts_traffic
  chore 'skep compose stop'
  state=stopped
}

step_start() {
  chore 'skep compose start'
  state=running
}

# A restore returns to an earlier edit, whose successor another folder may still have.
next_edit() {
  edit_count=$((edit_count + 1))
  edit=$edit_count edited_at=$EPOCHSECONDS
}

step_edit() {
  next_edit
  write_files
  step_up
}

step_prune() { chore 'skep system prune --all --force'; }

step_standby_again() { chore "skep compose standby rm --force && $add_standby"; }

has_round_since() { (($(standby_age_seconds) < EPOCHSECONDS - $1)); }

# A failover right after a restore would undo it, as it undoes any write since the last round.
wait_for_round() { WAIT_SECONDS=120 wait_for "a round" has_round_since "$EPOCHSECONDS"; }

# --- Moves ---

# usage: move_project NODE
move_project() {
  holder=$1
  chore "skep compose move --force pi$holder"
  [ "$state" != running ] || check_together "${single_services[@]}"
}

step_move_project() {
  choose_manager "$holder"
  move_project "$chosen"
}

step_interrupted_move() {
  choose_manager "$holder"
  user "timeout --signal INT $((1 + RANDOM % 3)) skep compose move --force pi$chosen" || :
  move_project "$chosen"
}

# --- Updates ---

step_pull_and_up() {
  if ((RANDOM % 2)); then publish good; fi
  chore 'skep compose pull'
  $is_published_broken || serving=$published
  step_up
}

# The nightly update closes the project, which stops the services that can reach the database.
#   usage: publish_for_update good|broken
publish_for_update() {
  interrupts_traffic
  publish "$1"
}

step_good_update() {
  publish_for_update good
  chore "$nightly"
  serving=$published
}

step_bad_update() {
  publish_for_update broken
  ! user "$nightly" || die "the update to a broken image has succeeded"
  failed_update_at=$SECONDS
  reports 'update failed' || die "the strict check does not report the failed update"
}

# Makes the registry silent for the next seconds.
stall_registry() {
  local pid
  pid=$(<"$swarm_dir/registry/pid")
  kill -STOP "$pid"
  (sleep "$1" && kill -CONT "$pid") &
}

step_slow_registry() {
  publish_for_update good
  stall_registry $((6 + RANDOM % 10))
  chore "$nightly"
  serving=$published
}

# The project may never have had a rollout. A manager without a leader responds with an error.
has_no_running_rollout() {
  api_of "$home" '/skep/project?name=shop' |
    jq -e '(has("message") | not) and (.Rollout == null or (.Rollout.Phase | IN("completed", "rolled-back", "halted")))'
}

has_unfinished_update() { [ "$(api_of "$home" /services | jq 'any(.HasUnfinishedUpdate)')" = true ]; }

# The leader must end an interrupted update by itself. The next night's update then needs no choice.
complete_update() {
  allow_downgrade
  WAIT_SECONDS=300 POLL_SECONDS=1 wait_for "the leader to end the rollout" has_no_running_rollout
  ! has_unfinished_update || die "the interrupted update is unfinished"
  chore "$nightly"
  serving=$published
}

step_interrupted_update() {
  publish_for_update good
  user "timeout --signal INT $((1 + RANDOM % 8)) $nightly" || :
  complete_update
}

step_power_cut_in_update() {
  publish_for_update good
  user "timeout --signal KILL $((1 + RANDOM % 8)) $nightly" || :
  step_power_cut
  complete_update
}

# --- Power ---

has_all_managers() {
  [ "$(on "$home" node ls --format '{{.Status}} {{.ManagerStatus}}' | grep -cE '^Ready (Leader|Reachable)')" = ${#managers[@]} ]
}

wait_for_managers() { WAIT_SECONDS=120 wait_for "all managers" has_all_managers; }

# usage: switch_on_nodes NODE…
switch_on_nodes() {
  local n
  for n; do start_node "$n"; done
  wait_for_managers
}

# The shell reports each killed daemon.   usage: cut_power NODE…
cut_power() {
  note "switching off ${*/#/pi}"
  board_off "$@" 2>>"$log"
}

shut_down() {
  on "$1" system shutdown >>"$log" 2>&1
  card_sync "$1"
  cut_power "$1"
}

step_reboot() {
  choose_manager
  stopping_node=$chosen
  shut_down "$chosen"
  switch_on_nodes "$chosen"
}

step_power_cut() {
  local first=$((RANDOM % ${#nodes[@]}))
  interrupts_traffic
  cut_power "${nodes[@]}"
  switch_on_nodes "${nodes[@]:first}" "${nodes[@]:0:first}"
}

# --- Daemons ---

# The daemon crashes, or is stopped for an upgrade, and systemd starts it again.
step_daemon_restart() {
  local signals=(KILL TERM) before ended
  choose_manager
  wait_until_settled
  before=$(containers)
  kill "-${signals[RANDOM % 2]}" "${swarm_pids[chosen]}"
  wait "${swarm_pids[chosen]}" 2>/dev/null || :
  start_daemon "$chosen"
  wait_for_managers
  ended=$(comm -23 <(echo "$before") <(containers))
  [ -z "$ended" ] || die "containers have not outlived the daemon of pi$chosen: $ended"
}

job_tasks() { on "$home" service ps --format '{{.CurrentState}}' job | cut -d ' ' -f 1 | xargs; }
job_tasks_are() { [ "$(job_tasks)" = "$1" ]; }
# A running task is listed as Lost while its node is down.
has_job_ended() { [[ $(job_tasks) = *@(Complete|Failed|Rejected|Shutdown)* ]]; }

# A node freezes while it runs a job, as a VM does in a live migration.
step_pause_in_job() {
  local seconds=$((1 + RANDOM % 7)) image pids
  choose_manager
  interrupts_traffic
  image=$(on "$home" service inspect --format '{{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_db)
  chore "skep service create -d --name job --mode replicated-job --constraint node.hostname==pi$chosen $image sleep 10"
  wait_for "the job" job_tasks_are Running
  note "pausing pi$chosen for $seconds s"
  mapfile -t pids < <(machine_pids "$chosen")
  disconnect "$chosen"
  kill -STOP "${pids[@]}" 2>/dev/null || :
  sleep "$seconds"
  kill -CONT "${pids[@]}" 2>/dev/null || :
  reconnect "$chosen"
  wait_for_managers
  wait_for "the end of the job" has_job_ended
  job_tasks_are Complete || die "the job should have run once, but its tasks are: $(job_tasks)"
  chore 'skep service rm job'
}
