# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Data roots on ext4 file systems of their own, on loop devices. Source this after tests/lib/nodes.sh.

need_packages mkfs.ext4:e2fsprogs losetup:mount python3:python3
[ -e /dev/loop-control ] || not_run "this machine has no loop devices"

# Gives a node that is in no swarm an empty disk.   usage: disk_create NODE SIZE [MKFS_OPTION…]
disk_create() {
  power_off "$1"
  find "$swarm_dir/$1/data" -mindepth 1 -delete
  truncate -s "$2" "$swarm_dir/$1/disk"
  mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 "${@:3}" "$swarm_dir/$1/disk"
  disk_boot "$1"
}

disk_is_detached() { [ -z "$(losetup --associated "$swarm_dir/$1/disk")" ]; }

# power_off unmounts lazily. Until that has finished, a new mount would share the old page cache.
disk_mount() {
  wait_for "the disk of pi$1 to be unmounted" disk_is_detached "$1"
  mount -o loop "$swarm_dir/$1/disk" "$swarm_dir/$1/data"
}

disk_boot() {
  disk_mount "$1"
  power_on "$1"
}

# Stops the file system without writing its dirty pages or its journal.
disk_shut_down() {
  python3 -S - "$swarm_dir/$1/data" <<'PYTHON'
import fcntl, os, struct, sys
EXT4_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
if not os.path.ismount(sys.argv[1]):
    sys.exit(f"{sys.argv[1]} is not a mount point")
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), EXT4_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
PYTHON
}

# Unmounts the disks. Each node with a disk first leaves the swarm, which removes its cgroups.
stop_services() {
  local n
  for n in $(seq "$swarm_size"); do
    [ -e "$swarm_dir/$n/disk" ] || continue
    kill -CONT "${swarm_pids[n]}" 2>/dev/null || (disk_boot "$n")
    on "$n" leave --force >/dev/null
    (power_off "$n")
    wait "${swarm_pids[n]}"
  done 2>/dev/null
}
