#!/usr/bin/env bash
# Adds a built binary to a release folder: skep-VERSION-TARGET, its .tar.gz and .deb, install.sh and SHA256SUMS.
#   usage: cross/package.sh BINARY LICENCES VERSION TARGET FOLDER
#
# LICENCES is the output of cross/licences.py. The same inputs and SOURCE_DATE_EPOCH give the same bytes.
# DOWNLOAD_URL is the address at which FOLDER will be published. install.sh downloads from there by default.
set -euo pipefail
[ $# = 5 ] || { echo "usage: cross/package.sh BINARY LICENCES VERSION TARGET FOLDER" >&2 && exit 2; }
binary=$1 licences=$2 version=$3 target=$4 out=$5
name=skep-$version-$target
top=$(cd "$(dirname "$0")/.." && pwd)
completions=$top/src/cli/commands/completion
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-0} LC_ALL=C
umask 022

case $target in
x86_64) architecture=amd64 ;;
aarch64) architecture=arm64 ;;
# Raspberry Pi OS uses the name armhf for ARMv6 too.
armv7 | armv6) architecture=armhf ;;
# The client for macOS has no services and no package.
macos_aarch64 | macos_x86_64) architecture= ;;
*) echo "error: unknown target '$target': cross/build.sh lists the targets" >&2 && exit 2 ;;
esac

# The address becomes a word of a shell script.
[[ ${DOWNLOAD_URL:-} =~ ^(https?://[A-Za-z0-9._:/+-]+)?$ ]] ||
  { echo "error: DOWNLOAD_URL must be an http(s) URL of letters, digits and ._:/+-" >&2 && exit 2; }

build_archive() {
  local root=$work/$name
  install -D -m 755 "$binary" "$root/skep"
  install -m 644 "$top/LICENSE" "$root/"
  if [ -n "$architecture" ]; then
    install -m 644 "$top"/systemd/*.service "$root/"
    install -m 755 "$top/cross/skep.openrc" "$root/"
  fi
  install -m 644 "$licences" "$root/LICENCES-OF-PARTS.txt"
  install -D -m 644 -t "$root/completions" "$completions"/skep.{bash,zsh,fish}
  tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$work" -c "$name" |
    gzip -n >"$out/$name.tar.gz"
}

build_deb() {
  local root=$work/deb share=$work/deb/usr/share kib constant value
  install -D -m 755 "$binary" "$root/usr/bin/skep"
  install -D -m 644 "$completions/skep.bash" "$share/bash-completion/completions/skep"
  install -D -m 644 "$completions/skep.zsh" "$share/zsh/vendor-completions/_skep"
  install -D -m 644 "$completions/skep.fish" "$share/fish/vendor_completions.d/skep.fish"
  mkdir -p "$share/doc/skep"
  cat "$top/LICENSE" "$licences" >"$share/doc/skep/copyright"
  install -D -m 755 -t "$root/DEBIAN" "$top"/cross/deb/{preinst,postinst,prerm}
  # A cross-compiled binary cannot report its own level here.
  for constant in FEATURE_LEVEL OLDEST_LEVEL OLDEST_RELEASE; do
    value=$(grep -oP "const $constant: \\S+ = \"?\\K[0-9.]+" "$top/src/base/encoding/mod.rs")
    sed -i "s/@$constant@/$value/" "$root/DEBIAN/preinst"
  done
  (cd "$root" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)
  # Not du, whose result depends on the file system.
  kib=$(($(find "$root/usr" -type f -exec cat {} + | wc -c) / 1024 + 1))
  cat >"$root/DEBIAN/control" <<EOF
Package: skep
Version: ${version/-/\~}
Architecture: $architecture
Maintainer: The skep project
Installed-Size: $kib
Depends: runc, nftables
Section: admin
Priority: optional
Description: Docker swarm mode in one small static binary
 Runs replicated container services on a cluster of small Linux machines.
 This build is for $target. Start with "skep init" or "skep join".
EOF
  find "$root" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
  dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$out/$name.deb" >/dev/null
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
install -D -m 755 "$binary" "$out/$name"
# install.sh contains the OpenRC service, because a user may download no archive.
sed -e "/^@OPENRC_SERVICE@\$/{r $top/cross/skep.openrc" -e 'd;}' -e "s|^download_url=\$|&${DOWNLOAD_URL:-}|" \
  "$top/cross/install.sh" >"$out/install.sh"
chmod 755 "$out/install.sh"
build_archive
[ -z "$architecture" ] || build_deb
cd "$out"
sha256sum install.sh "skep-$version"-* >SHA256SUMS
