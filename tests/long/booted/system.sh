# shellcheck shell=bash disable=SC2154 # The calling script sets $cache.
# Builds the card image of the booted machines: Debian 13 with the services of Raspberry Pi OS, the
# user pi, and a USB disk in fstab. It is stripped of what an emulated processor is slow at.

suite=trixie
partition_offset=$((4 << 20))
boot_modules=(virtio_pci virtio_blk virtio_net crc32c_generic ext4)

# Creates a disk image with one ext4 partition.   usage: format_disk FILE MIB MKE2FS_OPTION…
format_disk() {
  truncate --size "$2M" "$1"
  sfdisk --quiet "$1" <<<"$((partition_offset / 512)),,L"
  mke2fs -q -t ext4 -b 4096 -E "offset=$partition_offset,lazy_itable_init=0,lazy_journal_init=0" \
    "${@:3}" "$1" "$(($2 - (partition_offset >> 20)))M"
}

# Installs Debian into a directory.   usage: install_debian ROOT MMDEBSTRAP_OPTION…
install_debian() {
  local mirror_url
  apt_lists
  # shellcheck disable=SC2016 # apt expands the field.
  mirror_url=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  INITRD=No unshare --mount mmdebstrap --quiet --skip=check/qemu "${@:2}" "$suite" "$1" "$mirror_url"
}

# usage: bootstrap ROOT ARCHITECTURE EXTRA_PACKAGE…
bootstrap() {
  local packages=(systemd-sysv libpam-systemd dbus udev e2fsprogs network-manager avahi-daemon openssh-server
    openssl sudo cron curl runc nftables iproute2 procps busybox-static "${@:3}")
  install_debian "$1" --variant=minbase --architectures="$2" --include="${packages[*]}" --dpkgopt=force-unsafe-io
  # The machines have no uplink, and dpkg must sync as it does on a real card.
  rm -f "$1"/etc/{apt/sources.list,dpkg/dpkg.cfg.d/99mmdebstrap}
}

configure_system() {
  rm -f "$1"/etc/{hostname,resolv.conf} "$1/var/lib/dbus/machine-id"
  : >"$1/etc/machine-id"
  echo '127.0.0.1 localhost' >"$1/etc/hosts"
  echo 'LABEL=rootfs / ext4 defaults,noatime 0 1' >"$1/etc/fstab"
  echo 'pi ALL=(ALL) NOPASSWD: ALL' >"$1/etc/sudoers.d/pi"
  chroot "$1" useradd --create-home --shell /bin/bash --uid 1000 pi
  mkdir -p "$1"/{mnt/ssd,etc/ssh/sshd_config.d}
  ssh-keygen -q -t ed25519 -N '' -C test -f "$cache/key"
  install -m 644 "$cache/key.pub" "$1/etc/ssh/authorized_keys"
  echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' >"$1/etc/ssh/sshd_config.d/keys.conf"
}

# Prints the files of modules and their dependencies, in load order.   usage: module_files ROOT MODULE…
module_files() {
  chroot "$1" modprobe --set-version "$(basename "$1"/lib/modules/*)" --all --show-depends "${@:2}" |
    awk -v root="$1" '$1 == "insmod" && !seen[$2]++ { print root $2 }'
}

# Decompresses the modules that the machines load, and deletes the other drivers.
#   usage: reduce_modules ROOT OBJCOPY
reduce_modules() {
  local file filters
  mapfile -t filters < <(find "$1/lib/modules" -name 'nft_*' -printf '%f\n' | cut -d. -f1)
  module_files "$1" "${boot_modules[@]}" "${filters[@]}" xhci_pci usb_storage sd_mod autofs4 overlay veth tun \
    loop dummy bridge {tcp,udp,unix}_diag nf_conntrack_netlink | while read -r file; do
    unxz "$file"
    "$2" --remove-section .BTF "${file%.xz}"
  done
  find "$1/lib/modules" -name '*.xz' ! -path '*/kernel/net/*' ! -path '*/kernel/lib/*' -delete
  chroot "$1" depmod "$(basename "$1"/lib/modules/*)"
}

reduce_units() {
  local unit units=$1/etc/systemd/system
  for unit in {apt-daily,apt-daily-upgrade,e2scrub_all,dpkg-db-backup,fstrim}.timer \
    {e2scrub_reap,modprobe@,getty@,serial-getty@,user@,ldconfig}.service \
    systemd-{journal-catalog-update,sysusers,hostnamed}.service; do
    ln -sf /dev/null "$units/$unit"
  done
  find "$1/lib/systemd/system-generators" ! -type d ! -name '*fstab*' -delete
  install -D -m 644 /dev/stdin "$units/systemd-udev-trigger.service.d/subsystems.conf" <<'UNIT'
[Service]
ExecStart=
ExecStart=udevadm trigger --action add -s block -s net -s pci -s usb
UNIT
  sed -Ei '/^(Protect|Private|Restrict|SystemCall|MemoryDeny|LockPersonality|IPAddressDeny)/d' \
    "$1"/lib/systemd/system/systemd-*.service
  sed -i /pam_motd/d "$1/etc/pam.d/sshd"
}

build_initramfs() {
  local tree=$cache/initramfs file
  mkdir -p "$tree"/{dev,root}
  cp "$1/bin/busybox" "$tree"
  {
    echo '#!/busybox sh'
    module_files "$1" "${boot_modules[@]}" | while read -r file; do
      cp "$file" "$tree"
      echo "/busybox insmod /${file##*/}"
    done
    echo '/busybox mount -t devtmpfs dev /dev'
    echo 'until /busybox mount -t ext4 /dev/vda1 /root; do /busybox sleep 1; done'
    echo 'exec /busybox switch_root /root /sbin/init'
  } | install /dev/stdin "$tree/init"
  (cd "$tree" && find . | ./busybox cpio -o -H newc) >"$cache/initramfs.img"
  rm -r "$tree"
}

# Turns a directory into the kernel and the card image. The image appears last, and marks a complete cache.
pack_card() {
  mv "$1"/boot/vmlinuz-* "$cache/kernel"
  format_disk "$cache/card.new" 4096 -L rootfs -d "$1"
  rm -rf "$1"
  mv "$cache/card.new" "$cache/card.img"
}

# Leaves card.img, kernel, initramfs.img and the ssh key in $cache.
need_system() {
  local root=$cache/root
  [ ! -e "$cache/card.img" ] || return 0
  need_packages mmdebstrap:mmdebstrap unxz:xz-utils objcopy:binutils
  say "building the card image (a few minutes, once)"
  rm -rf "$cache" && mkdir -p "$cache"
  bootstrap "$root" amd64 linux-image-amd64
  configure_system "$root"
  reduce_modules "$root" objcopy
  reduce_units "$root"
  build_initramfs "$root"
  pack_card "$root"
}
