# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# The SD card of a board: ext4 on a loop device, whose file card.py serves slowly. The card is mounted
# as the data root, and also holds skep and runc. Source this after tests/long/lib/disks.sh.

[ -e /dev/fuse ] || not_run "this machine has no FUSE"
/usr/bin/python3 -c 'import fusepy' 2>/dev/null || apt_get python3-fusepy
need_packages strip:binutils

# Creates $swarm_dir/card-files, the contents of each new card. A script may add files to it.
card_files_create() {
  local files=$swarm_dir/card-files
  mkdir -p "$files"/{bin,home}
  strip -o "$files/bin/skep" "$swarm_binary"
  cp "$(command -v runc)" "$files/bin"
}

# Creates a card with the profile `fast`.   usage: card_create NODE
card_create() {
  local dir=$swarm_dir/$1 files=$swarm_dir/card-files card=$swarm_dir/card$1
  [ -e "$files" ] || card_files_create
  mkdir -p "$card/fuse"
  truncate -s "${CARD_SIZE:-2G}" "$card/image"
  mkfs.ext4 -q -b 4096 -m 0 -E lazy_itable_init=0 -d "$files" "$card/image"
  card_profile fast "$1"
  /usr/bin/python3 tests/long/boards/lib/card.py "$card"/{image,profile,fuse} &
  wait_for "the card of pi$1" test -e "$card/fuse/card"
  ln -s "$card/fuse/card" "$dir/disk"
}

# usage: card_profile fast|a1|cheap|stalling|crawling NODE…
card_profile() {
  local n
  [[ $1 = @(fast|a1|cheap|stalling|crawling) ]] || die "unknown card profile '$1': use fast, a1, cheap, stalling or crawling"
  for n in "${@:2}"; do
    echo "$1" >"$swarm_dir/card$n/profile.new"
    mv "$swarm_dir/card$n/profile"{.new,}
  done
}

card_sysfs() { echo "/sys/dev/block/$(mountpoint --fs-devno "$swarm_dir/$1/data")"; }

# Allows as many dirty pages as a board of 512 MB does.
card_mount() {
  disk_mount "$1"
  cat "$(card_sysfs "$1")/stat" >"$swarm_dir/card$1/stat-at-boot"
  echo 85000000 >"$(card_sysfs "$1")/bdi/max_bytes"
  echo 1 >"$(card_sysfs "$1")/bdi/strict_limit"
}

# The next user of the loop device would inherit the limit of card_mount.
card_reset_dirty_limit() {
  mountpoint -q "$swarm_dir/$1/data" || return 0
  echo 100 >"$(card_sysfs "$1")/bdi/max_ratio"
  echo 0 >"$(card_sysfs "$1")/bdi/strict_limit"
}

card_remove() {
  wait_for "the card of pi$1 to be unmounted" disk_is_detached "$1"
  wait_for "the FUSE server of pi$1 to be unmounted" umount "$swarm_dir/card$1/fuse"
}

# Deletes the card of a board that is off, so that card_create can give the board a new one.
card_destroy() {
  card_remove "$1"
  rm -r "$swarm_dir/card$1" "$swarm_dir/$1/disk"
}

# Print the bytes that the block layer has read from a card, or written to it, since the board's boot.
card_read_bytes() { card_counter_bytes "$1" 3; }
card_written_bytes() { card_counter_bytes "$1" 7; }

# A loop device keeps the counters of its earlier users.   usage: card_counter_bytes NODE FIELD
card_counter_bytes() {
  awk -v field="$2" 'NR == 1 { start = $field } END { printf "%.0f\n", ($field - start) * 512 }' \
    "$swarm_dir/card$1/stat-at-boot" "$(card_sysfs "$1")/stat"
}

card_sync() { sync --file-system "$swarm_dir/$1/data"; }

card_free_bytes() { df --block-size=1 --output=avail "$swarm_dir/$1/data" | tail -n 1; }

# Takes every free block. A sync can release blocks, so this needs several files.
card_fill() {
  local directory=$swarm_dir/$1/data/filler size
  mkdir -p "$directory"
  for size in 512M 64M 4M 256K 16K 4K; do
    card_sync "$1"
    while fallocate -l $size "$directory/$SRANDOM" 2>/dev/null; do :; done
  done
  [ "$(card_free_bytes "$1")" -lt 16384 ] || die "the card of pi$1 is not full"
}

card_free() { rm -r "$swarm_dir/$1/data/filler"; }
