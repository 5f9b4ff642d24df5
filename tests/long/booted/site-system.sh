# shellcheck shell=bash disable=SC2154 # site.sh sets $cache.
# Builds the operating system that the guide site.md starts from, with the steps in system.sh and
# arm-system.sh. It has the packages that the guide installs, because the machines have no uplink.

# The sticks have a FAT file system.
boot_modules+=(vfat nls_cp437 nls_ascii)

# cloud-init reads only local files, so it never queries a metadata service. It does not start at
# boot, because reduce_units removes its generator.
restrict_cloud_init() {
  cat >"$1/etc/cloud/cloud.cfg.d/99-test.cfg" <<'YAML'
datasource_list: [NoCloud]
network: {config: disabled}
ssh_deletekeys: false
ssh_genkeytypes: [ed25519]
locale: false
YAML
}

# Leaves the files of need_system in $cache.
need_site_system() {
  local root=$cache/root
  [ ! -e "$cache/card.img" ] || return 0
  need_packages mmdebstrap:mmdebstrap unxz:xz-utils objcopy:binutils
  say "building the card image (a few minutes, once)"
  rm -rf "$cache" && mkdir -p "$cache"
  bootstrap "$root" amd64 linux-image-amd64 overlayroot git cloud-init
  configure_system "$root"
  restrict_cloud_init "$root"
  reduce_modules "$root" objcopy
  reduce_units "$root"
  run_mkinitramfs "$root"
  pack_card "$root"
}
