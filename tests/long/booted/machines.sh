# shellcheck shell=bash disable=SC2154 # The calling script sets $cache and $work.
# The emulated machines pi1 and pi2, each with a card and a USB disk. The caller's network namespace is
# their router, with DHCP, DNS and a registry. pi2 has no memory cgroup, like a stock Pi.

router=192.168.1.1
mirror=$router:5000
declare -A addresses=([pi1]=192.168.1.11 [pi2]=192.168.1.12) emulator_pids
server_pids=()

# The emulator and the kernel options of its processor. A guest on a busy host would miscalibrate its clock.
emulator=(qemu-system-x86_64 -machine q35 -cpu 'Nehalem,+rdrand')
processor_options=(console=ttyS0 no_timer_check tsc=reliable
  "tsc_early_khz=$(awk '/MHz/ { print int($4 * 1000); exit }' /proc/cpuinfo)")

mac_of() { echo "52:54:00:00:00:0${1#pi}"; }

start_network() {
  local name hosts=()
  ip link set lo up
  ip link add lan up address 52:54:00:00:00:fe type bridge mcast_snooping 0
  ip address add "$router/24" dev lan
  for name in "${!addresses[@]}"; do
    ip tuntap add "tap-$name" mode tap
    ip link set "tap-$name" up master lan
    hosts+=("--dhcp-host=$(mac_of "$name"),${addresses[$name]},$name")
  done
  dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --no-ping --local=/#/ --interface=lan \
    --dhcp-authoritative --dhcp-range=192.168.1.100,192.168.1.199,12h --dhcp-leasefile="$work/leases" \
    "${hosts[@]}" >"$work/dnsmasq.log" 2>&1 &
  server_pids+=($!)
  registry_start "$work/registry" "$mirror"
}

stop_network() {
  local name
  registry_stop "$work/registry"
  kill "${server_pids[@]}"
  wait "${server_pids[@]}"
  for name in "${!addresses[@]}"; do ip link del "tap-$name"; done
  ip link del lan
}

# usage: ssh_to USER@MACHINE SSH_OPTION… COMMAND
ssh_to() {
  ssh -F none -i "$cache/key" -o BatchMode=yes -o LogLevel=ERROR -o ConnectTimeout=20 -o ServerAliveInterval=15 \
    -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o KexAlgorithms=curve25519-sha256 \
    "${1%@*}@${addresses[${1#*@}]}" "${@:2}"
}

# Runs a shell command in the user's home directory. A login takes seconds, so the connection stays open.
#   usage: as USER@MACHINE COMMAND
as() { ssh_to "$1" -o ControlMaster=auto -o "ControlPath=$work/$1.ssh" -o ControlPersist=yes "$2"; }

# Runs skep's CLI as root.   usage: skep_on MACHINE ARGUMENT…
skep_on() { as "root@$1" "skep $(printf '%q ' "${@:2}")" </dev/null; }

# usage: monitor MACHINE QEMU_COMMAND
monitor() { socat - "unix:$work/$1.monitor" <<<"$2" >/dev/null; }

plug() {
  monitor "$1" "drive_add 0 if=none,id=usb,format=raw,cache=unsafe,file=$work/$1-ssd.img"
  monitor "$1" 'device_add usb-storage,id=ssd,drive=usb'
}

unplug() { monitor "$1" 'device_del ssd'; }

new_disks() {
  cp --sparse=always "$cache/card.img" "$work/$1-card.img"
  format_disk "$work/$1-ssd.img" 2048 -L ssd -E "offset=$partition_offset,lazy_itable_init=0,root_owner=1000:1000"
}

# Starts a machine without its USB disk.   usage: power_on MACHINE [KERNEL_OPTION…]
power_on() {
  local kernel_line=("systemd.hostname=$1" root=/dev/vda1 loglevel=4 fsck.repair=yes net.ifnames=0 lsm=capability
    "${processor_options[@]}" "${@:2}")
  [ "$1" = pi1 ] || kernel_line+=(cgroup_disable=memory)
  # These make an emulated processor several times faster.
  kernel_line+=(mitigations=off nokaslr norandmaps init_on_alloc=0 audit=0 cryptomgr.notests systemd.show_status=0
    initcall_blacklist=ftrace_check_for_weak_functions)
  rm -f "$work/$1.monitor"
  "${emulator[@]}" -nodefaults -display none -accel tcg -m 1024 \
    -monitor "unix:$work/$1.monitor,server,nowait" -serial "file:$work/$1.console" \
    -kernel "$cache/kernel" -initrd "$cache/initramfs.img" -append "${kernel_line[*]}" \
    -drive "if=virtio,cache=unsafe,format=raw,file=$work/$1-card.img" -device qemu-xhci \
    -netdev "tap,id=lan,ifname=tap-$1,script=no,downscript=no" \
    -device "virtio-net-pci,netdev=lan,romfile=,mac=$(mac_of "$1")" </dev/null &
  emulator_pids[$1]=$!
  wait_for "the emulator of $1" test -S "$work/$1.monitor"
}

await_login() { WAIT_SECONDS=400 POLL_SECONDS=2 wait_for "a login on $1" as "root@$1" true </dev/null; }

# usage: boot MACHINE…
boot() {
  local name
  for name; do power_on "$name" && plug "$name"; done
  for name; do await_login "$name"; done
}

forget_machine() {
  local socket
  wait "${emulator_pids[$1]}" 2>/dev/null || :
  unset "emulator_pids[$1]"
  for socket in "$work"/*"@$1.ssh"; do
    [ ! -S "$socket" ] || ssh -F none -S "$socket" -O exit "$1" 2>/dev/null || :
  done
}

# Loses the page caches, but no write that has reached a disk.   usage: cut_power MACHINE…
cut_power() {
  local name
  for name; do kill -KILL "${emulator_pids[$name]}"; done
  for name; do forget_machine "$name"; done
}

shut_down() {
  as "root@$1" 'systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl poweroff' </dev/null
  WAIT_SECONDS=300 wait_for "$1 to switch itself off" are_gone "${emulator_pids[$1]}"
  forget_machine "$1"
}

# Like `eventually`, with time for an emulated processor.
in_time() {
  WAIT_SECONDS=240 POLL_SECONDS=3 poll prints_exactly "${@:2}" || say "timed out"
  expect "$@"
}

is_healthy() { skep_on "$1" check --cluster --strict >/dev/null && echo yes; }

print_diagnostics() {
  local name
  for name in "${!emulator_pids[@]}"; do
    echo "==> $name"
    tail -n 5 "$work/$name.console"
    as "root@$name" 'journalctl --boot --unit "skep*" --lines 30 --no-pager; timeout 30 skep check --cluster' </dev/null
  done
}
