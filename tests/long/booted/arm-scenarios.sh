# shellcheck shell=bash disable=SC2154,SC2016 # arm.sh sets the shared variables. The machines expand commands.
# The scenarios of the ARM machines. Each starts from new cards.

# shellcheck disable=SC2034 # arm.sh reads it.
scenarios=(readme memory data_root_on_overlay read_only_root)
# The kernel option that the overlay setting of raspi-config adds.
default_overlay=overlayroot=tmpfs

# Prints a block with all differences between the manual and what the test runs.
substitute() { printf '%s\n' "${1//'--token SWMTKN-1-…'/--token ${join_token:-SWMTKN-1-…}}"; }

# --- Machines ---

# Copies the card image, and appends an empty partition with the label `data`.
new_card() {
  local card=$work/$1-card.img offset
  cp --sparse=always "$cache/card.img" "$card"
  offset=$(stat --format %s "$card")
  truncate --size +2G "$card"
  sfdisk --quiet --append "$card" <<<"$((offset / 512)),,L"
  mke2fs -q -t ext4 -b 4096 -L data -E "offset=$offset,lazy_itable_init=0" "$card" 2G
}

# Boots a new card, and installs the release with the README's commands.
install_machine() {
  new_card "$1"
  power_on "$1"
  await_login "$1"
  expect "$1 has an $kernel_machine kernel, $word_bits-bit programs and pages of $page_bytes bytes" \
    "$kernel_machine $word_bits $page_bytes" as "pi@$1" 'echo $(uname -m) $(getconf LONG_BIT) $(getconf PAGESIZE)'
  (cd "$RELEASE" && tar -c install.sh SHA256SUMS skep-*-"$target.deb") | as "pi@$1" 'tar -xm'
  open_guide readme
  run_block "pi@$1" install.sh
}

# usage: reboot_with MACHINE KERNEL_OPTION…
reboot_with() {
  shut_down "$1"
  power_on "$@"
  await_login "$1"
  WAIT_SECONDS=240 POLL_SECONDS=3 wait_for "the daemon of $1" as "root@$1" 'systemctl is-active skep'
}

# Prints the type of the file system that holds a path.   usage: file_system_of MACHINE PATH
file_system_of() { as "root@$1" "findmnt --noheadings --output FSTYPE --target $2"; }

# --- Images ---

# Pushes the images that arm-system.sh has collected to the mirror.
push_arm_images() {
  local name
  for name in nginx:alpine postgres:17; do
    cp -a "$cache/images/$name" "$work/${name%:*}"
    pack_image "$work/${name%:*}" "$name" "$(<"$cache/images/$name.json")" "${architecture/armhf/arm}"
    registry_push "docker-archive:$work/${name%:*}.tar" "$mirror/library/$name"
  done
}

load_busybox() {
  busybox_archive "$work/busybox.tar" busybox:test "$cache/busybox" "$architecture"
  as "root@$1" 'skep image load --quiet' <"$work/busybox.tar"
}

# --- Checks ---

# Runs skep's CLI, which must exit with STATUS and print a line that matches PATTERN.
#   usage: expect_report MACHINE STATUS PATTERN ARGUMENT…
expect_report() {
  local report status=0
  report=$(skep_on "$1" "${@:4}" 2>&1) || status=$?
  [ $status = "$2" ] || die "'skep ${*:4}' exits with $status instead of $2: $report"
  grep -E -e "$3" <<<"$report" >&2 || die "'skep ${*:4}' does not print /$3/: $report"
  say "ok: 'skep ${*:4}' reports that, and exits with $2"
}

# usage: expect_data_root_report MACHINE DATA_ROOT
expect_data_root_report() {
  local problem="$2.*(overlay|in memory)"
  expect "$2 is on an overlay" overlay file_system_of "$1" "$2"
  expect_report "$1" 1 "$problem.*data-root" check
  expect_report "$1" 0 "WARNING.*$problem" info
  expect_report "$1" 1 "$problem" check --cluster
}

standby_of() { skep_on "$1" volume standby ls --format '{{.Node}} {{.State}}'; }

is_unhealthy() { ! is_healthy "$1"; }

# Prints the total PSS of skep's processes in MiB, and fails unless there are SHIMS shims.
#   usage: measure_pss MACHINE SHIMS
measure_pss() {
  sleep 20
  expect "$2 shims run" "$2" as "root@$1" 'pgrep -f "^[^ ]*skep shim" | wc -l'
  as "root@$1" 'for pid in $(pgrep -f "^[^ ]*skep (daemon|proxy|shim)"); do cat /proc/$pid/smaps_rollup; done' |
    awk '$1 == "Pss:" { kib += $2 } END { if (!kib) exit 1; printf "%.1f\n", kib / 1024 }'
}

# --- Scenarios ---

# The README's path from two blank machines to a takeover, with Debian's PostgreSQL and nginx.
scenario_readme() {
  local name
  push_arm_images
  for name in pi1 pi2; do
    install_machine $name
    as "root@$name" 'mkdir -p /etc/skep && cat >/etc/skep/daemon.json' <<<"{\"registry-mirrors\": [\"http://$mirror\"]}"
  done
  # The stage `clone` runs this block.
  take_block tests/demo.sh
  run_block pi@pi1 'skep init'
  join_token=$(grep -o 'SWMTKN-[^ ]*' <<<"$output" | tail -n 1)
  run_block pi@pi2 'skep join --token'
  run_block pi@pi1 'service create'

  as pi@pi1 'mkdir shop'
  save_block pi@pi1 shop/compose.yaml 'image: postgres'
  # Unlike the official image, the test's does not start as root to change the owner.
  as root@pi1 'install -d -o 999 /home/pi/shop/data'
  run_block pi@pi1 'standby add'
  local_sql pi1 "CREATE TABLE orders (item text); INSERT INTO orders VALUES ('honey')"
  # The README promises every write that is older than this.
  sleep 90

  cut_power pi1
  run_block pi@pi2 takeover y
  run_block pi@pi2 'compose checkout'
  in_time "the site responds" 'Welcome to nginx!' fetch "http://${addresses[pi2]}:8000/"
  in_time "pi2 has the row" honey items pi2
  check_all_blocks_used readme
  power_on pi1
  await_login pi1
  in_time "pi1 is the standby" 'pi1 Current' standby_of pi2
}

# The memory of a single node with 0 and 10 containers, with the service of tests/bench/footprint.sh.
scenario_memory() {
  local idle loaded
  install_machine pi1
  # The kernel then reads the binary from the card, as after a boot.
  as root@pi1 'sync && echo 3 >/proc/sys/vm/drop_caches'
  skep_on pi1 init >/dev/null
  load_busybox pi1
  skep_on pi1 service create --quiet --detach --no-resolve-image --name quiet --replicas 0 --publish 8080:80 \
    busybox:test httpd -f -p 80
  idle=$(measure_pss pi1 0)
  skep_on pi1 service scale --detach quiet=10
  in_time "ten containers run" 10/10 replicas_of pi1 quiet
  loaded=$(measure_pss pi1 10)
  say "PSS with pages of $((page_bytes / 1024)) KiB: $idle MiB idle, and $loaded MiB with ten containers"
}

# A node with the default data root reports the overlay that its owner switches on later.
scenario_data_root_on_overlay() {
  install_machine pi1
  skep_on pi1 init >/dev/null
  in_time "the cluster is healthy on a writable root" yes is_healthy pi1
  reboot_with pi1 $default_overlay
  expect_data_root_report pi1 /var/lib/skep
}

# Starts a project that has a bind and a named volume.   usage: start_project DIRECTORY
start_project() {
  as pi@pi1 "mkdir -p $1 && cd $1 && cat >compose.yaml && sudo skep compose up --wait" <<'YAML'
services:
  app:
    image: busybox:test
    command: [httpd, -f]
    stop_signal: SIGKILL
    volumes: ["./data:/bind", "named:/volume"]
volumes:
  named:
YAML
}

# usage: in_project PROJECT SHELL_COMMAND
in_project() { skep_on pi1 compose -p "$1" exec -T app sh -c "$2"; }

# The layout in hardware.md keeps its data, and skep reports the two mistakes that would lose some.
scenario_read_only_root() {
  local overlay
  install_machine pi1
  open_guide hardware
  take_block LABEL=data
  as root@pi1 'cat >>/etc/fstab && mkdir -p /etc/skep' <<<"$block"
  save_block root@pi1 /etc/skep/daemon.json data-root
  run_block pi@pi1 'skep init'
  take_block overlayroot=
  overlay=$block
  check_all_blocks_used hardware

  reboot_with pi1 "$overlay"
  expect "the root is an overlay" overlay file_system_of pi1 /
  expect "the data partition is not" ext4 file_system_of pi1 /data
  load_busybox pi1
  start_project /data/shop
  in_project shop 'echo honey >/bind/item && echo wax >/volume/item'
  as pi@pi1 'touch written-to-root'

  reboot_with pi1 "$overlay"
  expect "the reboot has discarded a write to the root" '' as pi@pi1 'find . -name written-to-root'
  in_time "the bind and the volume have kept their files" $'honey\nwax' in_project shop 'cat /bind/item /volume/item'
  expect_report pi1 0 overlay check
  in_time "the cluster is healthy" yes is_healthy pi1

  start_project /home/pi/notes
  WAIT_SECONDS=120 POLL_SECONDS=3 poll is_unhealthy pi1 || say "timed out"
  expect_report pi1 1 '/home/pi/notes/data.*in memory' check --cluster --strict

  # Without recurse=0, overlayroot also puts an overlay on the data partition.
  reboot_with pi1 $default_overlay
  expect_data_root_report pi1 /data/skep
}
