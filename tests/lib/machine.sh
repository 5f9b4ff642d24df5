# What an emulated board boots: Debian's kernel for clouds, busybox, runc and nft, unpacked below
# target/vm and never installed. Sourced after tools.sh.
#
#   need_machine amd64|arm64         sets `machine`: a folder with boot/vmlinuz-* and root
#   prepare_arm WORK BINARY TEST     sets `emulated`: the command that runs an emulated one with BINARY as /skep
#                                    until the shell script TEST ends; its console is WORK/console
#   with_user_emulation ARCHITECTURE COMMAND…
#                                    runs a command that executes programs of a Debian architecture, as in a chroot

need_machine() {
  local package file modules
  machine=$top/target/vm/$1
  [ -e "$machine/done" ] && [ -n "$(find "$machine/root/lib/modules" -name loop.ko)" ] && return
  need_packages depmod:kmod
  say "fetching a kernel and programs for $1"
  rm -rf "$machine" && mkdir -p "$machine"/apt/{lists,archives}/partial "$machine"/{kernel,root}
  # Lists of its own: this machine's settings know nothing of other processors.
  local apt=(-o APT::Architecture="$1" -o APT::Architectures="$1" -o APT::Sandbox::User=root -o Dir::Cache="$machine/apt"
    -o Dir::State="$machine/apt" -o Dir::State::status=/dev/null)
  apt-get "${apt[@]}" -qq update
  apt-get "${apt[@]}" -qq -y --no-install-recommends --download-only install busybox-static runc nftables iproute2 kmod >/dev/null
  for file in "$machine"/apt/archives/*.deb; do dpkg-deb -x "$file" "$machine/root"; done
  package=$(apt-cache "${apt[@]}" depends "linux-image-cloud-$1" | sed -n 's/.*Depends: \(linux-image-[0-9].*\)/\1/p' | head -n 1)
  (cd "$machine" && apt-get "${apt[@]}" -qq download "$package")
  dpkg-deb -x "$machine"/linux-image-*.deb "$machine/kernel"
  mv "$machine/kernel/boot" "$machine/boot"
  # Keeps only the drivers for links, virtio and loop devices.
  modules=$(echo "$machine"/kernel/lib/modules/*)
  find "$modules/kernel" -path '*/drivers/*' -name '*.ko' ! -name veth.ko ! -name loop.ko ! -name wireguard.ko ! -name '*virtio*.ko' ! -name '*failover.ko' -delete
  mkdir -p "$machine/root/lib/modules"
  mv "$modules" "$machine/root/lib/modules/"
  depmod -b "$machine/root" "${modules##*/}"
  rm -rf "$machine"/{apt,kernel,linux-image-*.deb} "$machine"/root/usr/share
  touch "$machine/done"
}

# The network card needs a boot ROM, which qemu-system-arm only recommends.
need_arm_emulator() {
  need_packages qemu-system-aarch64:qemu-system-arm
  [ -e /usr/lib/ipxe/qemu/efi-virtio.rom ] || apt_get ipxe-qemu
}

# Registers QEMU in binfmt_misc until the command ends, unless this machine already runs such programs.
with_user_emulation() (
  local formats=/proc/sys/fs/binfmt_misc name=skep-$1 processor rule undo=:
  case $1 in
  "$(dpkg --print-architecture)") "${@:2}"; exit ;;
  arm64) processor=aarch64 ;;
  armhf) processor=arm ;;
  amd64) processor=x86_64 ;;
  esac
  need_packages "qemu-$processor-static:qemu-user-static"
  if [ ! -e "$formats/register" ]; then
    mount -t binfmt_misc binfmt_misc "$formats"
    undo="umount $formats"
  fi
  if [ ! -e "$formats/qemu-$processor" ]; then
    # An earlier run may have been killed.
    [ ! -e "$formats/$name" ] || echo -1 >"$formats/$name"
    rule=$(grep '^:' "/usr/lib/binfmt.d/qemu-$processor.conf")
    printf %s "${rule/#:qemu-$processor:/:$name:}" >"$formats/register"
    undo="echo -1 >$formats/$name; $undo"
  fi
  # shellcheck disable=SC2064 # The commands are known now.
  trap "$undo" EXIT
  "${@:2}"
)

prepare_arm() {
  local work=$1 binary=$2 test=$3
  need_arm_emulator
  need_packages cpio:cpio
  need_machine arm64
  rm -rf "$work/root" && cp -a "$machine/root" "$work/root"
  mkdir -p "$work"/root/{dev,proc}
  install -m 755 "$binary" "$work/root/skep"
  install -m 755 tests/lib/machine-init.sh "$work/root/init"
  cp "$test" "$work/root/test"
  (cd "$work/root" && find . | cpio --quiet -o -H newc) | gzip -1 >"$work/root.gz"
  emulated=(qemu-system-aarch64 -machine virt -cpu cortex-a72 -m 1024 -display none -monitor none -no-reboot
    -serial "file:$work/console" -kernel "$machine"/boot/vmlinuz-* -initrd "$work/root.gz"
    -append "console=ttyAMA0 quiet loglevel=3 panic=-1")
}
