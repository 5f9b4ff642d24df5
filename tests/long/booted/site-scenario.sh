# shellcheck shell=bash disable=SC2154,SC2016 # site.sh sets the shared variables. The machines expand commands.
# The steps of site.sh, in order. The router is also the owner's computer and the Git server.
#
# Only the guide's blocks prepare the image. Once a copy of it has booted, the steps run only commands
# that read on it. They change the site by pushing to Git, plugging in a stick, and swapping a board.

# shellcheck disable=SC2034 # site.sh reads it.
steps=(describe_application prepare_image form_site update_by_git refuse_foreign_stick roll_back_bad_stick
  replace_database_board update_after_replacement start_cloud_vm)
addresses+=([pi3]=192.168.1.13 [pi4]=192.168.1.14 [pi5]=192.168.1.15)
downloads=http://$router:8081
# The boards that are switched on, and the row that must survive.
boards=(pi1 pi2 pi3) order=''
# The card in the reader of the owner's computer, and the line with the site key of the cloud VM.
card='' cloud_key=''

# Prints a block with all differences between the guide and what the test runs.
substitute() {
  local text=$1
  # The servers are on the router, without TLS.
  text=${text//https:\/\/git.example.com/git://$router}
  text=${text//'https://releases.example.com/install.sh | sh'/$downloads/install.sh | sh -s -- --binary}
  text=${text//registry.example.com/$mirror/library}
  text=${text//docker:\/\/postgres/docker://$mirror/library/postgres}
  text=${text//'--override-arch arm64 copy'/--insecure-policy copy --quiet --src-tls-verify=false}
  text=${text//'{"data-root"'/\{\"insecure-registries\": [\"$mirror\"], \"data-root\"}
  # The boards are PCs, and their cards and sticks are files.
  text=${text//\/proc\/device-tree\/serial-number//sys/class/dmi/id/product_serial}
  text=${text//\/dev\/mmcblk0p3//dev/vda2}
  text=${text//\/dev\/sdX/$card}
  text=${text//\/media\/SHOP/$work/stick}
  text=${text//sudo dd/dd status=none}
  text=${text//conv=fsync/conv=sparse}
  # These are what the owner types or fills in.
  text=${text//ssh-keygen -t/ssh-keygen -N \'\' -t}
  text=${text//key = SKEPSITE-1-…/$cloud_key}
  printf '%s\n' "$text"
}

# --- The owner's computer ---

start_servers() {
  mkdir -p "$work"/{git,downloads}
  git init --quiet --bare --initial-branch main "$work/git/shop.git"
  "$(git --exec-path)/git-daemon" --listen="$router" --base-path="$work/git" --export-all --enable=receive-pack \
    2>"$work/git.log" &
  server_pids+=($!)
  busybox httpd -f -p "${downloads#http://}" -h "$work/downloads" &
  server_pids+=($!)
}

# Runs a block in the application's folder.   usage: run_on_computer TEXT
run_on_computer() {
  take_block "$1"
  say "-- $block_name on the owner's computer"
  output=$(cd "$work/shop" && bash -e -o pipefail -c "$block" 2>&1 </dev/null) || die "$block_name failed: $output"
  [ -z "${VERBOSE:-}" ] || say "$output"
}

# Saves a block in the application's folder, under a name that the guide must mention.
#   usage: save_on_computer PATH TEXT
save_on_computer() {
  take_block "$2"
  grep -qF "\`$1\`" "$page" || die "${page##*/} does not name the file $1"
  printf '%s\n' "$block" >"$work/shop/$1"
}

# Writes a folder to a new stick, and plugs that into a board.   usage: plug_stick BOARD FOLDER
plug_stick() {
  mkfs.vfat -C -n SHOP "$work/$1-ssd.img" $((256 << 10)) >/dev/null
  mcopy -s -i "$work/$1-ssd.img" "$2"/* ::
  plug "$1"
}

# --- Boards ---

serial_of() { echo "10000000c0ffee0${1#pi}"; }

host_name_of() { echo "shop-c0ffee0${1#pi}"; }

# All boards start with the same host name, and differ only in their serial numbers and MAC addresses.
power_on_board() {
  local emulator=("${emulator[@]}" -smbios "type=1,serial=$(serial_of "$1")")
  power_on "$1" systemd.hostname=raspberrypi
}

# Writes the image to a new card, and switches its board on.
start_new_board() {
  card=$work/$1-card.img
  run_on_computer conv=fsync
  power_on_board "$1"
}

# --- Observations ---

# Like `eventually`, with time for the timer or a failover on emulated processors.
await() {
  if WAIT_SECONDS=900 POLL_SECONDS=10 poll prints_exactly "${@:2}"; then
    say "ok: $1"
  else
    say "timed out"
    expect "$@"
  fi
}

# Prints the output of a command, and repeats it while it fails or prints nothing, as in an election.
first_output() {
  local deadline=$((SECONDS + 300)) text
  until text=$("$@") && [ -n "$text" ]; do
    [ $SECONDS -lt $deadline ] || die "'$*' prints nothing"
    sleep 10
  done
  printf '%s\n' "$text"
}

# usage: page_of BOARD PAGE
page_of() { curl -fsS --noproxy '*' --max-time 60 "http://${addresses[$1]}/cgi-bin/page?$2"; }

# Prints the releases that have run on the data, in order.
release_history() { page_of "$1" starts | uniq | paste -sd ' '; }

revision_of() { skep_on "$1" compose ls --format '{{.Revision}}'; }

standby_state() { skep_on "$1" volume standby ls --format '{{.State}}'; }

ready_managers() {
  skep_on "$1" node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}' |
    sed -E 's/ Ready (Leader|Reachable)$//' | sort
}

host_names() {
  local board
  for board in "${boards[@]}"; do host_name_of "$board"; done | sort
}

# Prints the ID and the node of a service's running task.   usage: task_of BOARD SERVICE
task_of() { skep_on "$1" service ps --filter desired-state=running --format '{{.ID}} {{.Node}}' "$2"; }

update_log() { as "root@$1" 'journalctl --quiet --unit update-shop --output cat' </dev/null; }

# usage: has_logged BOARD PATTERN
has_logged() { [ "$(update_log "$1" | grep -cE -e "$2")" != 0 ] && echo yes; }

count_runs() { update_log "$1" | grep -cE '^(Finished|Failed to start) update-shop' || :; }

# usage: count_attempts BOARD REVISION
count_attempts() { update_log "$1" | grep -c "^Applying revision $2\$"; }

has_run() { [ "$(count_runs "$1")" -ge "$2" ] && echo yes; }

# Waits for a run of the script that starts after this call.
await_next_run() { await "the timer of $1 has run again" yes has_run "$1" $(($(count_runs "$1") + 2)); }

count_machine_ids() {
  local board
  for board in "${boards[@]}"; do as "root@$board" 'cat /etc/machine-id' </dev/null; done | sort -u | grep -c .
}

waits_for_site() { [[ $(skep_on "$1" info 2>&1) = *'needs 3 fresh machines'* ]] && echo yes; }

# usage: check_application RELEASE HISTORY
check_application() {
  local board
  for board in "${boards[@]}"; do await "$board serves release $1" "$1" page_of "$board" release; done
  await "the database has its first row" "$order" page_of "${boards[0]}" orders
  await "the data has the writes of releases $2" "$2" release_history "${boards[0]}"
}

print_site_diagnostics() {
  local board
  print_diagnostics
  for board in "${!emulator_pids[@]}"; do
    echo "==> update-shop on $board"
    update_log "$board" | tail -n 40
  done
}

# --- Steps ---

describe_application() {
  push_postgres
  push_shop 1 working
  push_shop 2 working
  push_shop 3 broken
  push_shop 4 working
  git config --global user.name Owner
  git config --global user.email owner@example.com
  mkdir -p "$work/shop/system" ~/.ssh
  open_guide site
  save_on_computer compose.yaml 'name: shop'
  save_on_computer system/update-shop 'apply()'
  save_on_computer system/copy-stick '-Y verify'
  save_on_computer system/update-shop.service After=skep.service
  save_on_computer system/update-shop.timer '[Timer]'
  save_on_computer system/set-hostname.service serial-number
  run_on_computer 'git init'
}

prepare_image() {
  local end
  card=$work/pi1-card.img
  cp --sparse=always "$cache/card.img" "$card"
  end=$(stat --format %s "$card")
  truncate --size +3G "$card"
  sfdisk --quiet --append "$card" <<<"$((end / 512)),,L"
  power_on_board pi1
  await_login pi1
  as root@pi1 'cat >/usr/local/bin/skep && chmod +x /usr/local/bin/skep' <"$SKEP"
  tar -C "$work" -c shop | as pi@pi1 'tar -xm'
  run_block pi@pi1 mkfs.ext4
  shut_down pi1
  run_on_computer of=../site.img
  rm "$card"
}

form_site() {
  local board
  for board in "${boards[@]}"; do start_new_board "$board"; done
  for board in "${boards[@]}"; do
    await_login "$board"
    await "$board has an overlay as its root, and ext4 for its data" $'overlay\next4' \
      as "root@$board" 'findmnt --noheadings --output FSTYPE / && findmnt --noheadings --output FSTYPE /data'
  done
  await "NetworkManager's configuration exempts the tasks' interfaces" 1 \
    as root@pi1 'NetworkManager --print-config | grep -c "^match-device=interface-name:sk"'
  expect "each board has its own machine ID" 3 count_machine_ids
  await "the boards are managers, and named after their serial numbers" "$(host_names)" ready_managers pi1
  await "the site runs revision 1" 1 revision_of pi1
  await "the application has started" 1 release_history pi1
  order=$(first_output page_of pi1 orders)
  check_application 1 1
  await "the standby is current" Current standby_state pi1
  await "the cluster is healthy" yes is_healthy pi1
  run_block pi@pi2 'compose ls'
}

update_by_git() {
  local database
  database=$(first_output task_of pi1 shop_db)
  run_on_computer 'Revision 2'
  await "the site runs revision 2" 2 revision_of pi1
  check_application 2 '1 2'
  expect "the database has not restarted" "$database" first_output task_of pi1 shop_db
  await "the cluster is healthy" yes is_healthy pi1
}

# The stick has a working revision with correct checksums, but another key has signed it.
refuse_foreign_stick() {
  local folder=$work/foreign
  mkdir "$folder"
  sed 's/revision: 2/revision: 9/; s/shop:2/shop:4/' "$work/shop/compose.yaml" >"$folder/compose.yaml"
  ssh-keygen -q -t ed25519 -N '' -f "$work/foreign-key"
  (cd "$folder" && sha256sum compose.yaml >SHA256SUMS && ssh-keygen -q -Y sign -f "$work/foreign-key" -n shop SHA256SUMS)
  plug_stick pi1 "$folder"
  await "pi1 rejects the signature" yes has_logged pi1 'Could not verify signature'
  await_next_run pi1
  expect "the site still runs revision 2" 2 first_output revision_of pi1
  unplug pi1
}

# The registry is off, so release 3 can come only from the stick.
roll_back_bad_stick() {
  local attempts
  mkdir "$work/stick"
  run_on_computer '-Y sign'
  # The signature does not cover this file, which would replace the broken release.
  echo "services: {app: {image: '$mirror/library/shop:2'}}" >"$work/stick/compose.override.yaml"
  registry_stop "$work/registry"
  plug_stick pi2 "$work/stick"
  await "release 3 has dropped a table" yes has_logged pi2 'release 3: DROP TABLE'
  await "revision 3 has failed" '2 (3 failed)' revision_of pi1
  check_application 2 '1 2'
  attempts=$(count_attempts pi2 3)
  await_next_run pi2
  expect "the timer does not repeat the failed revision" "$attempts" count_attempts pi2 3
  unplug pi2
  registry_start "$work/registry" "$mirror"
  await "the standby is current" Current standby_state pi1
}

replace_database_board() {
  local holder dead
  holder=$(first_output task_of pi1 shop_db)
  dead=pi${holder: -1}
  say "the database is on $dead"
  cut_power "$dead"
  rm "$work/$dead-card.img"
  mapfile -t boards < <(printf '%s\n' "${boards[@]}" | grep -vx "$dead")
  start_new_board pi4
  check_application 2 '1 2'

  boards+=(pi4)
  await "pi4 has replaced $dead" "$(host_names)" ready_managers "${boards[0]}"
  await "pi4 has the standby" "$(host_name_of pi4) Current" \
    skep_on pi4 volume standby ls --format '{{.Node}} {{.State}}'
  await_next_run pi4
  expect "pi4 has tried the folder of its image" yes has_logged pi4 'revision 1 is older'
  expect "the site has kept its revision" '2 (3 failed)' first_output revision_of pi4
  check_application 2 '1 2'
}

update_after_replacement() {
  sed -i 's/revision: 3/revision: 4/; s/shop:3/shop:4/' "$work/shop/compose.yaml"
  git -C "$work/shop" commit --quiet --all --message 'Revision 4'
  git -C "$work/shop" push --quiet
  await "the site runs revision 4" 4 revision_of pi4
  check_application 4 '1 2 4'
  await "the cluster is healthy" yes is_healthy pi4
  cut_power "${boards[@]}"
}

# Runs the real cloud-init on one blank VM, which must then wait for the two others.
start_cloud_vm() {
  local seed=/var/lib/cloud/seed/nocloud
  cp "$SKEP" "$work/downloads/skep-0.0.0-x86_64"
  (cd "$work/downloads" && sha256sum skep-* >SHA256SUMS)
  sed "s|^download_url=.*|download_url=$downloads|" cross/install.sh >"$work/downloads/install.sh"
  cloud_key=$("$SKEP" site-key --managers 3 | grep '^key')
  cp --sparse=always "$cache/card.img" "$work/pi5-card.img"
  power_on pi5
  await_login pi5
  take_block '#cloud-config'
  as root@pi5 "mkdir -p $seed && echo 'instance-id: vm' >$seed/meta-data && cat >$seed/user-data" <<<"$block"
  as root@pi5 'cloud-init init --local && cloud-init init && cloud-init modules --mode config &&
    cloud-init modules --mode final' </dev/null >"$work/cloud-init.log" 2>&1 ||
    die "cloud-init has failed: $(<"$work/cloud-init.log")"
  await "the VM waits for its site" yes waits_for_site pi5
  await "its timer runs the script" yes has_logged pi5 '^Finished update-shop'
}
