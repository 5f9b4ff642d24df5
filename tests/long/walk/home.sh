# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The setting `home`: two boards that are both managers. The rows are in the bind ./data, and `web` reads a
# USB disk, which both boards share.

. tests/long/boards/lib/boards.sh
. tests/long/walk/project.sh

router=10.9.1.254
entry_addresses=(10.9.1.1 10.9.1.2)
single_services=(db web proxy)

# A repeated name is more likely.
declare -A steps=(
  [running]="up down down stop edit good_update good_update bad_update bad_update slow_registry prune move reboot
    power_cut daemon_restart pause_in_job interrupted_update power_cut_in_update takeover move_project move_project
    interrupted_move backup backup restore rehearsal down_volumes failed_migration backup_disk_missing
    power_cut_in_backup unpack rename other_folder standby_again local_stop other_board_stays_off usb_disk old_card"
  [stopped]="up start start down edit prune reboot power_cut move_project backup rehearsal"
  [down]="up up pull_and_up edit prune reboot power_cut move_project backup rehearsal restore"
)

add_standby='skep compose standby add'
$uses_defaults || add_standby+=" $interval_option --start-alone-after 15s"

print_compose_file() {
  cat <<YAML
volumes: {uploads: }
secrets: {token: {external: true}}
x-service: &service
  image: $registry/app
  restart: unless-stopped
  environment: {EDIT: $edit}
  secrets: [token]
services:
  db:
    <<: *service
    volumes: [./data:/data, uploads:/uploads, ./app.conf:/app.conf:ro]
    ports: [8081:80]
  web:
    <<: *service
    volumes: [$usb:/media:ro]
    x-skep: {shared_binds: true}
    ports: [8080:80]
  proxy:
    <<: *service
    volumes: [./Caddyfile:/app.conf:ro]
    ports: [8082:80]
YAML
}

mount_usb() { mount -t tmpfs usb "$usb"; }

start_cluster() {
  start_boards two-managers
  start_name_server
  usb=$swarm_dir/usb
  mkdir "$usb"
  echo "LABEL=usb $usb ext4 nofail 0 2" >>/etc/fstab
  mount_usb
}

stop_setting() { umount --quiet "$usb"; }

deploy_project() {
  publish good
  write_files
  deploy
  wait_for "the first start" fetch 8081 state
  chore "$add_standby"
}

verify_directory() { echo "$swarm_dir/$home/data/home/verify/data"; }

check_setting() { check_files; }

# --- Steps ---

step_move() {
  holder=$((3 - holder))
  chore "skep volume move ./data pi$holder"
}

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

# The user stops the project while the other board is off. The stop outlasts that board's return, and
# perhaps a power cut.
step_local_stop() {
  bring_home
  cut_power $((3 - home))
  WAIT_SECONDS=60 wait_for "a command without a leader" user 'skep compose ps --format {{.State}}'
  [[ $output = *running*running*running ]] || die "compose ps does not list the project: $output"
  chore 'skep compose restart'
  check_service
  step_stop
  switch_on_nodes $((3 - home))
  if ((RANDOM % 2)); then step_power_cut; fi
  check_service
  if ((RANDOM % 2)); then step_start; else step_up; fi
}

waits_for_other_board() { user 'skep compose ps' && [[ $output = *'may have taken over'* ]]; }

# After a power cut, only the data's board boots. By default it waits for a takeover.
step_other_board_stays_off() {
  bring_home
  cut_power 1 2
  start_node "$home"
  if $uses_defaults; then
    wait_for "the report of the waiting tasks" waits_for_other_board
    ! fetch 8080 state || die "web runs although the other board may have taken over"
    chore 'skep takeover --force'
  fi
  WAIT_SECONDS=105 check_service
  check_data
  switch_on_nodes $((3 - home))
}

step_usb_disk() {
  umount "$usb"
  wait_for_report "waiting for $usb to be mounted"
  ! fetch 8080 state || die "web runs without its disk"
  mount_usb
}

# The holder's card dies, and the user writes an older image to the new one. The promotion announces
# the loss of the writes since the last round.
step_old_card() {
  local dead=$holder card=$swarm_dir/card$holder/image limit
  card_sync "$dead"
  cut_power "$dead"
  cp "$card" "$swarm_dir/old-card"
  switch_on_nodes "$dead"
  check_service
  sleep 2
  limit=$EPOCHSECONDS
  wait_for_round
  cut_power "$dead"
  cp "$swarm_dir/old-card" "$card"
  switch_on_nodes "$dead"
  wait_for_report 'card image'
  chore "echo y | $(grep -o "skep volume promote [^']*" <<<"$problems")"
  holder=$((3 - dead))
  allow_loss "$limit" "$EPOCHSECONDS"
}

# The holder dies. The takeover announces the loss of the writes since the last round, which may
# include an edit of a configuration file.
step_takeover() {
  local dead=$holder limit=$((EPOCHSECONDS - lost_seconds_max))
  cut_power "$dead"
  allow_loss "$limit" "$EPOCHSECONDS"
  holder=$((3 - dead)) home=$((3 - dead))
  # The other board refuses while it has not noticed the loss.
  WAIT_SECONDS=60 wait_for "the takeover" user 'skep takeover --force'
  grep -q 'lost' <<<"$output" || die "the takeover has announced no loss: $output"
  chore 'skep compose checkout --force shop; skep compose up -d; sync -f .'
  ((edited_at < limit)) || chore "echo $edit | tee app.conf >Caddyfile; sync -f .; skep compose restart"
  [ -n "${folders[home]:-}" ] || chore 'echo mine >notes.txt; sync -f .'
  folders[home]=$home
  switch_on_nodes "$dead"
}
