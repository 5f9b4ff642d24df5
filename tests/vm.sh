#!/usr/bin/env bash
# A virtual machine with systemd and cgroup version 2: what a kernel lacks is told; skep is installed as a unit, a
# service runs, the daemon is restarted and killed; then the power is cut in the middle of writes, round after
# round, and after each boot the service must run and every acknowledged change must be there; at the end an
# upgrade, and nothing is left of it all.
#
#   sudo tests/vm.sh [--arch amd64|arm64] [--rounds N] [--seed N] [--keep]
#     [--storage|--apparmor|--config|--freezer|--hint|--clock|--wireguard|--systemd|--docker|--connections]
#
# Each of the last options runs its script in tests/vm instead: --storage tests NFS and CIFS volumes, --apparmor the
# containers' profiles, --config the configuration file under systemd, --freezer the pause of a round, --clock
# scheduled jobs, --wireguard the kill switch, --systemd tests/systemd.sh on cgroup v2, and --docker skep beside
# Docker, in both installation orders and after a reboot. --hint runs the tests of the write hint from the static
# unit test binary that $UNIT_TESTS names. --connections runs tests/bench/connections.sh with $COUNT connections,
# for the cases in $CASES (default: default,gateway).
#
# Takes about 2 GB below target/vm. The processor is emulated; where KVM works, VM_ACCEL=kvm VM_CPU=host makes the
# boots quicker. The binary is $SKEP_BIN, or that of
# cross/build.sh. What a power cut leaves of the disk: the machine is
# killed, and the recorded writes are applied to the disk up to the last flush; of those after it each sector survives
# by chance (tests/lib/powercut.py).
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/machine.sh

arch=amd64 rounds=10 seed=$RANDOM keep= variant= servers= downloads=
while [ $# -gt 0 ]; do
  case $1 in
  --arch) arch=$2; shift 2 ;;
  --rounds) rounds=$2; shift 2 ;;
  --seed) seed=$2; shift 2 ;;
  --keep) keep=1; shift ;;
  --apparmor | --config | --freezer | --hint | --clock) variant=${1#--}; shift ;;
  --wireguard) variant=wireguard servers=,wireguard-tools; shift ;;
  --storage) variant=storage servers=,nfs-kernel-server,samba; shift ;;
  --connections) variant=connections servers=,python3,procps,jq,busybox-static; shift ;;
  # These two share one cached system.
  --systemd | --docker) variant=${1#--} servers=,python3,binutils,procps downloads=docker.io; shift ;;
  *) die "unknown argument: $1" ;;
  esac
done
need_root tests/vm.sh
need_packages mmdebstrap:mmdebstrap mke2fs:e2fsprogs python3:python3 cpio:cpio
case $arch in
amd64)
  need_packages qemu-system-x86_64:qemu-system-x86
  emulator=(qemu-system-x86_64 -machine q35 -cpu "${VM_CPU:-Nehalem}") console_device=ttyS0 processor=x86_64
  ;;
arm64)
  need_arm_emulator
  emulator=(qemu-system-aarch64 -machine virt -cpu "${VM_CPU:-cortex-a72}") console_device=ttyAMA0 processor=aarch64
  ;;
*) die "unknown kind of machine: $arch (amd64, arm64)" ;;
esac
bin=${SKEP_BIN:-$(ls dist/skep-*-"$processor" 2>/dev/null | head -n 1 || :)}
[ -x "$bin" ] || die "no binary: cross/build.sh $processor, or set SKEP_BIN"
[ "$variant" != hint ] || [ -x "${UNIT_TESTS:-}" ] || die "set UNIT_TESTS, or run tests/long.sh hint"

cache=$top/target/vm boot_seconds_max=${VM_BOOT_SECONDS:-600} disk_mib=1024 memory_mib=768
[ "$variant" != docker ] || disk_mib=2048 boot_seconds_max=${VM_BOOT_SECONDS:-1200}
[[ $variant != @(systemd|hint) ]] || boot_seconds_max=${VM_BOOT_SECONDS:-900}
[ "$variant" != connections ] || memory_mib=2048 boot_seconds_max=${VM_BOOT_SECONDS:-5400}
packages=systemd,systemd-sysv,dbus,udev,runc,nftables,iproute2,curl,kmod,apparmor
# The name of the cached system changes with its packages.
work=$cache/run-$$ system=$cache/system-$arch-$(cksum <<<"$packages$servers$downloads" | cut -d" " -f1).tar
mkdir -p "$work"
qemu=
cleanup() {
  [ -z "$qemu" ] || kill -9 "$qemu" 2>/dev/null || :
  [ -n "$keep" ] || rm -rf "$work"
}
trap cleanup EXIT

# A minimal Debian with systemd, runc, nft and AppArmor.
system() {
  [ -e "$system" ] && return 0
  say "making the system (a few minutes, once)"
  # The packages in $downloads and their dependencies go to /srv/packages, for the guest to install.
  local download='mkdir -p "$1/srv/packages/partial" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq install'
  download+=' --download-only -o Dir::Cache::archives="$1/srv/packages"'
  with_user_emulation "$arch" mmdebstrap --quiet --variant=minbase --architectures="$arch" --skip=check/qemu \
    ${downloads:+"--customize-hook=$download $downloads"} \
    --include="$packages$servers" \
    "$(. /etc/os-release && echo "${VERSION_CODENAME:-bookworm}")" "$system.new.tar"
  mv "$system.new.tar" "$system"
}

initramfs() {
  local root=$work/initramfs version
  version=$(basename "$machine"/root/lib/modules/*)
  mkdir -p "$root"/{bin,dev,proc,sys,root,"lib/modules/$version"}
  cp "$machine/root/bin/busybox" "$root/bin/busybox"
  install -m 755 tests/vm/initramfs.sh "$root/init"
  cp "$machine/root/lib/modules/$version"/modules.* "$root/lib/modules/$version/"
  (cd "$machine/root/lib/modules/$version" && find kernel -name 'virtio*.ko' |
    cpio --quiet -pdm "$root/lib/modules/$version")
  (cd "$root" && find . | cpio --quiet -o -H newc) | gzip -1 >"$work/initramfs.gz"
}

disk() {
  local root=$work/root unit package
  mkdir -p "$root"
  tar -xf "$system" -C "$root" --exclude='./dev/*'
  # An emulated processor would need minutes to decompress the packages.
  [ "$variant" != docker ] || for package in "$root"/srv/packages/*.deb; do
    dpkg-deb --raw-extract "$package" "$work/package"
    dpkg-deb -Znone --build "$work/package" "$package" >/dev/null
    rm -r "$work/package"
  done
  cp -a "$machine"/root/lib/modules "$root/lib/"
  install -m 755 "$bin" "$root/usr/local/bin/skep"
  [ "$variant" != hint ] || install -m 755 "$UNIT_TESTS" "$root/usr/local/bin/unit-tests"
  install -m 755 tests/vm/guest.sh "$root/usr/local/bin/vmtest"
  install -m 755 -D -t "$root/usr/local/lib/vmtest" tests/vm/*
  cp --parents tests/systemd.sh tests/lib/{cgroups,isolate,sandbox,self-test,stages,tools}.sh "$root/usr/local/lib/vmtest"
  [ "$variant" != connections ] || cp -r --parents tests/bench/connections{,.sh} \
    tests/lib/{budgets,images,install,measure,nodes}.sh "$root/usr/local/lib/vmtest"
  install -m 755 "$machine/root/bin/busybox" "$root/usr/local/bin/busybox"
  printf '%s\n' '/dev/vda / ext4 rw,noatime 0 1' >"$root/etc/fstab"
  echo vm >"$root/etc/hostname"
  head -c 16 /dev/urandom | od -An -tx1 | tr -d ' \n' >"$root/etc/machine-id"
  cat >"$root/etc/systemd/system/vmtest.service" <<'UNIT'
[Unit]
After=basic.target
[Service]
Type=simple
ExecStart=/usr/local/bin/vmtest
[Install]
WantedBy=multi-user.target
UNIT
  mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
  ln -s ../vmtest.service "$root/etc/systemd/system/multi-user.target.wants/vmtest.service"
  # What an emulated processor would spend its first minute on.
  for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer e2scrub_all.timer \
    e2scrub_reap.service systemd-timesyncd.service getty@tty1.service serial-getty@ttyS0.service serial-getty@ttyAMA0.service \
    systemd-logind.service systemd-networkd.service systemd-udevd.service systemd-udev-trigger.service \
    systemd-udevd-control.socket systemd-udevd-kernel.socket systemd-hwdb-update.service \
    systemd-random-seed.service systemd-update-utmp.service systemd-binfmt.service \
    systemd-tmpfiles-clean.timer modprobe@configfs.service modprobe@drm.service \
    smbd.service nmbd.service samba-ad-dc.service nfs-server.service rpcbind.service rpcbind.socket \
    modprobe@efi_pstore.service modprobe@fuse.service; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
  done
  mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$work/disk.img" "${disk_mib}M"
  rm -rf "$root"
}

# boot PHASE [WORD…]: starts the machine on a copy of the disk, recording its writes; the console is a file. The
# words are for its kernel.
boot() {
  cp --sparse=always "$work/disk.img" "$work/scratch.img"
  rm -f "$work/writes.log" && truncate -s $((disk_mib * 4))M "$work/writes.log"
  boots=$((boots + 1))
  console=$work/console-$(printf %02d "$boots").txt
  : >"$console"
  truncate -s 64K "$work/expect.raw"
  "${emulator[@]}" -accel "${VM_ACCEL:-tcg}" -smp 1 -m "$memory_mib" \
    -display none -monitor none -no-reboot -serial "file:$console" \
    -kernel "$machine"/boot/vmlinuz-* -initrd "$work/initramfs.gz" \
    -append "console=$console_device quiet loglevel=4 systemd.show_status=0 mitigations=off vmtest=$*" \
    -blockdev driver=file,filename="$work/scratch.img",node-name=data-file \
    -blockdev driver=raw,file=data-file,node-name=data \
    -blockdev driver=file,filename="$work/writes.log",node-name=log \
    -blockdev driver=blklogwrites,file=data,log=log,node-name=disk \
    -device virtio-blk-pci,drive=disk,write-cache=on,discard=off,write-zeroes=off,request-merging=off \
    -drive if=virtio,format=raw,readonly=on,file="$work/expect.raw" \
    -nic user,restrict=on,model=virtio-net-pci -object rng-random,id=rng,filename=/dev/urandom \
    -device virtio-rng-pci,rng=rng >"$work/qemu.txt" 2>&1 &
  qemu=$!
}

# until_says PATTERN SECONDS: waits for a line of the test on the console.
until_says() {
  local until=$((SECONDS + $2))
  until grep -q "VMTEST $1" "$console"; do
    if grep -q "VMTEST FAILED" "$console"; then failed "the machine says so"; fi
    kill -0 "$qemu" 2>/dev/null || failed "the machine ended: $(cat "$work/qemu.txt")"
    [ $SECONDS -lt $until ] || failed "no \"$1\" on the console after $2 s"
    sleep 0.2
  done
}

failed() {
  keep=1
  # The machine tells more after its failure.
  local until=$((SECONDS + 60))
  until grep -q "VMTEST END" "$console" || [ $SECONDS -gt $until ] || ! kill -0 "$qemu" 2>/dev/null; do
    sleep 0.2
  done
  sed 's/\r$//' "$console" | tail -n 120 >&2
  say "vm: FAILED in boot $boots: $1 (seed $seed, console: $console)"
  exit 1
}

# Cuts the power and leaves on the disk what survives it.
cut_power() {
  kill -9 "$qemu"
  wait "$qemu" 2>/dev/null || :
  qemu=
  python3 tests/lib/powercut.py "$work/disk.img" "$work/writes.log" $((seed + boots))
}

# What the consoles so far say must be there: the last word on each service counts.
expectations() {
  sed 's/\r$//' "$work"/console-*.txt 2>/dev/null | awk '
    $1 == "VMTEST" && ($2 == "begin" || $2 == "acked") {
      must[$4] = $2 == "begin" ? "unknown" : $3 == "create" ? "present" : "absent" }
    END { for (name in must) print name, must[name] }' >"$work/expect.raw"
}

# The whole life of a machine that nothing happens to.
lives() {
  local until=$((SECONDS + boot_seconds_max * 2))
  boot "$@"
  until_says "OK" "$boot_seconds_max"
  until_says "END" "$boot_seconds_max"
  grep -a "VMTEST" "$console" >&2
  ! grep -q "VMTEST FAILED" "$console" || failed "the machine says so"
  # It powers itself off, which must not hang on a container.
  until ! kill -0 "$qemu" 2>/dev/null; do
    [ $SECONDS -lt $until ] || failed "the machine does not power off"
    sleep 0.2
  done
  ! grep -a "Waiting for process.*skep" "$console" || failed "a process of skep ignores the end of the machine"
  qemu=
}

# Each installation order starts from the fresh disk, and is followed by a reboot.
docker_boots() {
  local order
  mv "$work/disk.img" "$work/fresh.img"
  for order in docker-first skep-first; do
    ln -f "$work/fresh.img" "$work/disk.img"
    lives docker "step=$order"
    mv "$work/scratch.img" "$work/disk.img"
    lives docker step=rebooted
  done
}

need_machine "$arch"
system
initramfs
disk
RANDOM=$seed boots=0
if [ -n "$variant" ]; then
  case $variant in
  docker) docker_boots ;;
  connections) lives connections "count=${COUNT:-}" "cases=${CASES:-}" ;;
  *) lives "$variant" ;;
  esac
  echo "vm: passed: $arch, $variant ($((SECONDS / 60)) min $((SECONDS % 60)) s)"
  exit
fi
say "vm: seed $seed, $rounds power cuts, binary $bin ($(stat -c %s "$bin") bytes)"
: >"$work/expect.raw"
lives poor cgroup_disable=memory
lives first
cp "$work/scratch.img" "$work/disk.img"
acknowledged=0
for round in $(seq "$rounds"); do
  expectations
  boot again
  until_says "writing" "$boot_seconds_max"
  sleep "$((RANDOM % 4)).$((RANDOM % 10))"
  cut_power >"$work/left"
  left=$(cat "$work/left")
  acked=$(grep -ac "VMTEST acked" "$console" || :)
  acknowledged=$((acknowledged + acked))
  say "round $round: $(sed -n 's/.*VMTEST \(answers again.*\)\r*$/\1/p' "$console" | tr -d '\r'), $acked changes acknowledged, then the power cut: $left"
done
[ $acknowledged -gt 0 ] || die "no change was acknowledged before a power cut: nothing was tried"
expectations
lives last
echo "vm: passed: $arch, systemd and cgroup v2, $rounds power cuts, $acknowledged acknowledged changes, none lost (seed $seed, $((SECONDS / 60)) min $((SECONDS % 60)) s)"
