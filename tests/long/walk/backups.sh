# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The nightly backup, the accidents that must not destroy it, and its restores. Cron always writes to
# the same folder, on a disk that all nodes share.

# What the backup has. The file $backup_rows lists its rows, in the format of $acknowledged.
backup_version=
backup_edit=

mount_backup_disk() { mount --bind "$swarm_dir/backup-files" "$backup_disk"; }

start_backups() {
  backup_disk=$swarm_dir/backup-disk
  backup=$backup_disk/shop
  backup_rows=$swarm_dir/backup-rows
  mkdir "$backup_disk" "$swarm_dir/backup-files"
  echo "LABEL=backup $backup_disk ext4 nofail 0 2" >>/etc/fstab
  mount_backup_disk
  wait_for "the first row" test -s "$acknowledged"
  step_backup
}

manifest_checksum() { cksum "$swarm_dir/backup-files/shop/manifest.json" 2>/dev/null || :; }

# Runs a command that may write a new backup, and records what that must have.   usage: try_backup COMMAND
try_backup() {
  local before status=0
  before=$(manifest_checksum)
  cp "$acknowledged" "$backup_rows.new"
  user "$1" || status=$?
  if [ "$(manifest_checksum)" != "$before" ]; then
    mv "$backup_rows.new" "$backup_rows"
    backup_version=$serving backup_edit=$edit
  elif [ $status = 0 ]; then
    die "the backup has succeeded without a new manifest: $output"
  fi
  return $status
}

step_backup() {
  local flags=('' --stop --with-images)
  local flag=${flags[RANDOM % 3]}
  [ "$flag" != --stop ] || interrupts_traffic
  try_backup "${before_backup:-}skep compose backup $flag $backup" || die "the backup has failed: $output"
}

# The nightly backup runs after an accident, and must keep the previous one.   usage: refused_backup CAUSE
refused_backup() {
  local before
  before=$(manifest_checksum)
  ! user "skep compose backup $backup" || die "the backup has succeeded after an accident"
  [[ $output = *"$1"* ]] || die "the backup does not name the accident: $output"
  [ "$(manifest_checksum)" = "$before" ] || die "the refused backup has replaced the previous one"
}

# usage: assert_backup_rows ROWS
assert_backup_rows() {
  local lost
  lost=$(comm -23 <(cut -d' ' -f1 "$backup_rows" | sort) <(sort <<<"$1") | xargs)
  [ -z "$lost" ] || die "the backup lacks rows: $lost"
}

# Restores the backup under another name, without starting it.
check_backup() {
  local data uploads
  chore "mkdir ../verify; cd ../verify; skep compose -p verify restore $backup"
  data=$(verify_directory)
  uploads=$(on "$home" volume inspect --format '{{.Mountpoint}}' verify_uploads)
  [ "$(at_home "$home" 'cat verify/app.conf')" = "$backup_edit" ] || die "the backup lacks edit $backup_edit"
  [ -z "$(unexpected_faults <"$data/faults")" ] || die "the backup has damaged data"
  assert_backup_rows "$(print_stored_rows "$data")"
  cmp "$data/id" "$uploads/id" || die "the backup's volume does not belong to its rows"
  chore 'skep volume ls -q | grep ^verify_ | sort -u | xargs skep volume rm; rm -r ../verify; sync -f .'
}

# What a rehearsal must not change.
describe_original() {
  api_of "$home" /services | jq -c 'map(select(.Spec.Name | startswith("shop_")) | .Spec)'
  api_of "$home" /skep/volumes | jq -c '[.Volumes[], .Binds[]?] | map(select(.Name | test("shop")) | [.Name, .NodeID, .Claimed])'
  api_of "$home" /skep/standbys | jq -c 'map(.ID)'
  at_home "$home" 'stat -c "%n %i %Y" shop/{compose.yaml,app.conf,Caddyfile}'
}

# Prints a line for each tag on the nodes of the original's data and its standby.
list_tags() {
  local n
  for n in $(on "$home" volume standby ls --format '{{.From}} {{.Node}}' | tr -d pi); do
    api_of "$n" /images/json | jq -r --arg node "pi$n" '.[] | "\($node) \(.RepoTags[]?) \(.Id)"'
  done | sort
}

# Prints the free port that a service of the copy has got.   usage: port_of_copy SERVICE
port_of_copy() { api_of "$home" "/services/trial_$1" | jq -r '.Endpoint.Ports[0].PublishedPort'; }

copy_serves_backup() {
  local port services=([8080]=web [8081]=db [8082]=proxy)
  for port in 8080 8081 8082; do
    output=$(fetch "$(port_of_copy "${services[port]}")" state) || output="no response"
    [ "$output" = "$(expected_state $port "$backup_version" "$backup_edit")" ] || return 1
  done
}

# The user starts a copy from the backup beside the original, with the commands of the manual.
step_rehearsal() {
  local before after tags moved_tags n
  before=$(describe_original) tags=$(list_tags)
  chore "mkdir ../trial; cd ../trial; skep compose -p trial restore --force $backup"
  chore 'cd ../trial; skep compose up -d'
  WAIT_SECONDS=90 poll copy_serves_backup || die "the copy does not serve the backup: $output"
  [ -z "$(fetch "$(port_of_copy db)" faults | unexpected_faults)" ] || die "the copy has damaged data"
  assert_backup_rows "$(fetch "$(port_of_copy db)" cgi-bin/rows)"
  chore 'cd ../trial; skep compose down --volumes'
  # The copy's binds are on the node of the original's data.
  for n in "${managers[@]}"; do at_home "$n" 'rm -rf trial; sync -f .'; done
  after=$(describe_original)
  [ "$after" = "$before" ] || die "the rehearsal has changed the original: $(diff <(echo "$before") <(echo "$after"))"
  # A node that has no such tag gets one when it pulls an image for the copy.
  moved_tags=$(comm -23 <(echo "$tags") <(list_tags))
  [ -z "$moved_tags" ] || die "the rehearsal has moved or removed tags: $moved_tags"
}

# A restore announces the time of its backup. The later rows are gone.
expect_backup() {
  serving=$backup_version edit=$backup_edit edited_at=$EPOCHSECONDS
  cat "$backup_rows" >"$acknowledged"
}

step_restore() {
  step_down
  chore "skep compose restore --force $backup"
  expect_backup
  chore 'skep compose up -d'
  state=running
  wait_for_round
}

# Runs the commands with which a refused backup says how to return to the previous one.
follow_refusal() {
  local commands
  interrupts_traffic
  mapfile -t commands < <(grep -A 3 '^To return to that backup' <<<"$output" | tail -n 3)
  [[ ${commands[1]:-} = *' restore '* ]] || die "the refusal names no restore: $output"
  chore "${commands[0]}"
  chore "echo y | ${commands[1]}"
  expect_backup
  chore "${commands[2]}"
  state=running
}

# The user deletes the volume by mistake, and notices it after the next night.
step_down_volumes() {
  interrupts_traffic
  chore 'skep compose standby rm --force; skep compose down --volumes'
  refused_backup 'was kept'
  chore 'skep compose up -d'
  wait_for "the start on an empty volume" fetch 8081 state
  refused_backup uploads
  follow_refusal
  chore "$add_standby"
}

# An update without --restore-data leaves the data half migrated.
step_failed_migration() {
  publish broken
  ! user "skep compose update $monitor_option" || die "the update to a broken image has succeeded"
  failed_update_at=$SECONDS
  if ((RANDOM % 2)); then step_down; fi
  refused_backup unfinished
  follow_refusal
  wait_for_round
}

step_backup_disk_missing() {
  umount "$backup_disk"
  refused_backup mounted
  [ -z "$(ls -A "$backup_disk")" ] || die "the backup has written below the mount point"
  mount_backup_disk
}

has_stopped_service() { [ "$(api_of "$home" /services | jq 'any(.Spec.Stopped)')" = true ]; }

# The power fails while `backup --stop` has stopped the services. The next night's backup starts them.
step_power_cut_in_backup() {
  try_backup "skep compose backup --stop $backup &
    until skep service inspect shop_db | grep -q '\"Stopped\": true' || ! kill -0 \$!; do :; done
    sleep 0.$((RANDOM % 5)); kill -KILL \$! || :; wait \$!" || :
  step_power_cut
  ! has_stopped_service || wait_for_report backup
  check_backup
  step_backup
}
