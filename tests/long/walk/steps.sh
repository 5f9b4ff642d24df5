# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The steps of the walk. Each sets what the checks expect afterwards. To recover, a step may run only
# the user's nightly update, and commands that skep has printed or that the manual names.
# backups.sh has the steps about backups.

# The steps that are possible in each state of the project. A repeated name is more likely.
declare -A steps=(
  [running]="up down down stop edit good_update good_update bad_update bad_update prune move reboot power_cut
    interrupted_update power_cut_in_update takeover move_project move_project interrupted_move backup backup
    restore rehearsal down_volumes failed_migration backup_disk_missing power_cut_in_backup
    unpack rename other_folder standby_again
    local_stop other_board_stays_off usb_disk old_card"
  [stopped]="up start start down edit prune reboot power_cut move_project backup rehearsal"
  [down]="up up pull_and_up edit prune reboot power_cut move_project backup rehearsal restore"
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
  # A restore returns to an earlier edit, whose successor the other folder may still have.
  edit_count=$((edit_count + 1))
  edit=$edit_count edited_at=$EPOCHSECONDS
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

step_move_project() {
  holder=$((3 - holder))
  chore "skep compose move --force pi$holder"
  [ "$state" != running ] || check_together
}

step_interrupted_move() {
  user "timeout --signal INT $((1 + RANDOM % 3)) skep compose move --force pi$((3 - holder))" || :
  step_move_project
}

step_standby_again() { chore "skep compose standby rm --force && $add_standby"; }

has_round_since() { (($(api_of "$home" /skep/standbys | jq '(.[0].Age // 1e18) / 1e9 | ceil') < EPOCHSECONDS - $1)); }

# A takeover right after a restore would undo it, as it undoes any write since the last round.
wait_for_round() { WAIT_SECONDS=60 wait_for "a round" has_round_since "$EPOCHSECONDS"; }

bring_home() {
  holder=$home
  chore 'skep compose move --force'
}

send_away() {
  holder=$((3 - home))
  chore "skep compose move --force pi$holder"
}

# The user unpacks old files into ./data while the data is away, and then decides against them.
step_unpack() {
  send_away
  chore 'mkdir -p data; echo old >data/rows'
  ! user 'skep compose up -d' || die "up has ignored the unpacked files"
  [[ $output = *"'skep compose move'"* ]] || die "up names no remedy: $output"
  bring_home
  chore 'grep -qx old data.replaced-*/rows'
}

# A renamed folder must not start without its data.
step_rename() {
  send_away
  step_down
  ! user 'mv ../shop ../store; cd ../store; skep compose up -d' || die "the renamed folder has started empty"
  [[ $output = *'would start empty'* ]] || die "up names no cause: $output"
  at_home "$home" 'mv store shop; sync -f .'
  step_up
}

# The user continues on the other board, whose folder is missing or outdated.
step_other_folder() {
  bring_home
  step_edit
  home=$((3 - home))
  if [ -n "${folders[home]:-}" ]; then
    ! user 'skep compose up -d' || die "the outdated folder has replaced newer files"
    [[ $output = *'compose checkout --force shop'* ]] || die "up names no remedy: $output"
  fi
  chore 'skep compose checkout --force shop; echo mine >notes.txt'
  folders[home]=$home
  bring_home
  step_up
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

# The user stops the project while the other board is off. The stop outlasts that board's return, and
# perhaps a power cut.
step_local_stop() {
  bring_home
  board_off $((3 - home))
  WAIT_SECONDS=60 wait_for "a command without a leader" user 'skep compose ps --format {{.State}}'
  [[ $output = *running*running*running ]] || die "compose ps does not list the project: $output"
  chore 'skep compose restart'
  check_service
  step_stop
  boot $((3 - home))
  if ((RANDOM % 2)); then step_power_cut; fi
  check_service
  if ((RANDOM % 2)); then step_start; else step_up; fi
}

# After a power cut, only the data's board boots.
step_other_board_stays_off() {
  bring_home
  board_off 1 2
  board_on "$home"
  check_service
  check_data
  boot $((3 - home))
}

reports_missing_disk() {
  find_problems
  [[ $problems = *"waiting for $usb to be mounted"* ]] && ! fetch 8080 state
}

step_usb_disk() {
  umount "$usb"
  WAIT_SECONDS=60 wait_for "web to wait for its disk" reports_missing_disk
  mount_usb
}

reports_old_card() {
  find_problems
  [[ $problems = *'card image'* ]]
}

# The holder's card dies, and the user writes an older image to the new one. The promotion announces
# the loss of the writes since the last round.
step_old_card() {
  local dead=$holder card=$swarm_dir/card$holder/image limit
  card_sync "$dead"
  board_off "$dead"
  cp "$card" "$swarm_dir/old-card"
  boot "$dead"
  check_service
  sleep 2
  limit=$EPOCHSECONDS
  wait_for_round
  board_off "$dead"
  cp "$swarm_dir/old-card" "$card"
  boot "$dead"
  WAIT_SECONDS=60 wait_for "the report of the old card" reports_old_card
  chore "echo y | $(grep -o "skep volume promote [^']*" <<<"$problems")"
  holder=$((3 - dead))
  awk -v limit="$limit" '$2 < limit' "$acknowledged" >"$acknowledged.kept"
  cat "$acknowledged.kept" >"$acknowledged"
}

# The next night's update. It may ask for a choice only if the new image may have run on the data.
complete_update() {
  local is_stopped
  ! has_unfinished_update || refused_backup unfinished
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
# include an edit of a configuration file.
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
  ((edited_at < limit)) || chore "echo $edit | tee app.conf >Caddyfile; sync -f .; skep compose restart"
  [ -n "${folders[home]:-}" ] || chore 'echo mine >notes.txt; sync -f .'
  folders[home]=$home
  boot "$dead"
}
