# shellcheck shell=bash disable=SC2154 # arm.sh sets $cache, and select_board the board's properties.
# Builds the card of an ARM machine from the steps in system.sh, and the container images for it. The
# card also has the package overlayroot, and boots with the initramfs that initramfs-tools builds.

# Unpacks the kernel, the images' programs, and the tools that guides/lib/images.sh runs. Installing
# them would take an emulated processor many minutes.
extract_packages() {
  local packages=("$kernel_package" base-files postgresql nginx busybox-static bash coreutils dpkg findutils grep jq libc-bin)
  install_debian "$1" --variant=extract --architectures="$architecture" --include="${packages[*]}"
}

# usage: copy_kernel EXTRACTED_ROOT ROOT
copy_kernel() {
  mv "$1"/boot/{config,vmlinuz}-* "$2/boot"
  mv "$1/usr/lib/modules" "$2/usr/lib"
  depmod --basedir "$2" "$(basename "$2"/lib/modules/*)"
}

run_mkinitramfs() {
  printf '%s\n' MODULES=list FSTYPE=ext4 RESUME=none COMPRESS=gzip COMPRESSLEVEL=1 >"$1/etc/initramfs-tools/conf.d/test"
  printf '%s\n' "${boot_modules[@]}" >"$1/etc/initramfs-tools/modules"
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  unshare --mount sh -ec 'mount -t proc proc "$0/proc"; chroot "$0" mkinitramfs -o /initramfs.img "$1"' \
    "$1" "$(basename "$1"/lib/modules/*)"
  mv "$1/initramfs.img" "$cache"
}

# Builds the guides' images in a chroot, so that they hold ARM programs. Leaves the files of each in
# $cache/images/NAME:TAG, and its configuration beside them.
collect_image_files() {
  cat tests/lib/images.sh tests/long/guides/lib/images.sh - >"$1/build-images" <<'SCRIPT'
pack_image() { cp -a "$1" "/images/$2" && echo "$3" >"/images/$2.json" && touch "$1".{tar,parts}; }
registry_push() { :; }
work=/tmp
mkdir /images
push_nginx
push_postgres
SCRIPT
  LC_ALL=C chroot "$1" /bin/bash -e /build-images
  mv "$1/images" "$1/bin/busybox" "$cache"
}

build_arm_system() {
  local root=$cache/root extracted=$cache/extracted
  extract_packages "$extracted"
  collect_image_files "$extracted"
  bootstrap "$root" "$architecture" overlayroot
  copy_kernel "$extracted" "$root"
  rm -rf "$extracted"
  configure_system "$root"
  reduce_modules "$root" "$triplet-objcopy"
  reduce_units "$root"
  run_mkinitramfs "$root"
  pack_card "$root"
}

# Leaves the files of need_system in $cache, and also busybox and the directory images.
need_arm_system() {
  [ ! -e "$cache/card.img" ] || return 0
  need_packages mmdebstrap:mmdebstrap unxz:xz-utils depmod:kmod "$triplet-objcopy:binutils-$triplet"
  say "building the card image for $architecture (about ten minutes, once)"
  rm -rf "$cache" && mkdir -p "$cache"
  with_user_emulation "$architecture" build_arm_system
}
