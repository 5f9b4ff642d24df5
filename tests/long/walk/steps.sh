# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The steps of the walk. Each sets what the checks expect afterwards. To recover, a step may run only
# the user's nightly update, and commands that skep has printed or that the manual names.

# The steps that are possible in each state of the project. A repeated name is more likely.
declare -A steps=(
  [running]="up down down stop edit good_update good_update bad_update bad_update prune move reboot power_cut
    interrupted_update power_cut_in_update takeover"
  [stopped]="up start start down edit prune reboot power_cut"
  [down]="up up pull_and_up edit prune reboot power_cut"
)

nightly='skep compose update --restore-data --monitor 2'

# A subshell would not advance $RANDOM.
choose_step() {
  local names
  read -rd '' -a names <<<"${steps[$state]}" || :
  step=${names[RANDOM % ${#names[@]}]}
}

step_up() {
  chore 'skep compose up -d'
  state=running
}

step_down() {
  chore 'skep compose down'
  state=down
}

step_stop() {
  chore 'skep compose stop'
  state=stopped
}

step_start() {
  chore 'skep compose start'
  state=running
}

step_edit() {
  edit=$((edit + 1)) edited_at=$EPOCHSECONDS
  write_files
  step_up
}

step_pull_and_up() {
  if ((RANDOM % 2)); then publish good; fi
  chore 'skep compose pull'
  $is_published_broken || serving=$published
  step_up
}

step_prune() { chore 'skep system prune --all --force'; }

step_good_update() {
  publish good
  chore "$nightly"
  serving=$published
}

step_bad_update() {
  publish broken
  ! user "$nightly" || die "the update to a broken image has succeeded"
  failed_update_at=$SECONDS
}

step_move() {
  holder=$((3 - holder))
  chore "skep volume move ./data pi$holder"
}

has_two_managers() { [ "$(on "$home" node ls --format '{{.Status}} {{.ManagerStatus}}' | grep -cE '^Ready (Leader|Reachable)')" = 2 ]; }

# usage: boot NODE…
boot() {
  local n
  for n; do board_on "$n"; done
  WAIT_SECONDS=120 wait_for "both managers" has_two_managers
}

step_reboot() {
  local n=$((1 + RANDOM % 2))
  on "$n" system shutdown >>"$log" 2>&1
  card_sync "$n"
  board_off "$n"
  boot "$n"
}

step_power_cut() {
  local first=$((1 + RANDOM % 2))
  board_off 1 2
  boot "$first" $((3 - first))
}

# The next night's update. It may ask for a choice only if the new image may have run on the data.
complete_update() {
  local is_stopped
  is_stopped=$(api_of "$home" /services/shop_db | jq '.Spec.Stopped')
  if ! user "$nightly"; then
    [ "$is_stopped" != true ] || die "the update has not repaired the interrupted one: $output"
    chore "$(grep -m 1 '^  skep compose .* --retry' <<<"$output") --monitor 2"
  fi
  serving=$published
}

step_interrupted_update() {
  publish good
  user "timeout --signal INT $((1 + RANDOM % 8)) $nightly" || :
  complete_update
}

step_power_cut_in_update() {
  publish good
  user "timeout --signal KILL $((1 + RANDOM % 8)) $nightly" || :
  board_off 1 2
  boot 1 2
  check_interruption_is_reported
  complete_update
}

# The holder dies. The takeover announces the loss of the writes since the last round, which may
# include an edit of app.conf.
step_takeover() {
  local dead=$holder limit=$((EPOCHSECONDS - 30))
  board_off "$dead"
  awk -v limit=$limit '$2 < limit' "$acknowledged" >"$acknowledged.kept"
  holder=$((3 - dead)) home=$((3 - dead))
  # The other board refuses while it has not noticed the loss.
  WAIT_SECONDS=60 wait_for "the takeover" user 'skep takeover --force'
  grep -q 'lost' <<<"$output" || die "the takeover has announced no loss: $output"
  cat "$acknowledged.kept" >"$acknowledged"
  chore 'skep compose checkout --force shop; skep compose up -d; sync -f .'
  ((edited_at < limit)) || chore "echo $edit >app.conf; sync app.conf; skep compose restart db"
  [ -n "${folders[home]:-}" ] || chore 'echo mine >notes.txt; sync -f .'
  folders[home]=$home
  boot "$dead"
}
