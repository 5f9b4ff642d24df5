#!/usr/bin/env bash
# Tests each installation method through to a service that answers.
#   usage: sudo tests/long/install/run.sh [CASE…]     CASE is one of: package cluster script download openrc cargo cargo-locked (default: all)
#
# The cargo cases build the last commit in target/install. The others use the binary in SKEP (default: the
# debug build). Each case runs in a disposable copy of this machine (tests/lib/sandbox.sh).
set -euo pipefail
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
# shellcheck source=/dev/null
. tests/lib/tools.sh

# package BINARY VERSION FOLDER
package() { cross/package.sh "$1" LICENSE "$2" "$(uname -m)" "$3"; }

# Builds two releases that work and differ, one that is not skep, and one whose daemon exits.
build_releases() {
  [ ! -d "$files/v1" ] || return 0
  [ -n "${SKEP:-}" ] || cargo build --quiet
  strip -o "$work/skep" "${SKEP:-$(built_skep debug)}"
  DOWNLOAD_URL=http://127.0.0.1:8000/v1 package "$work/skep" 1.0.0 "$files/v1"
  echo >>"$work/skep"
  package "$work/skep" 2.0.0 "$files/v2"
  package /bin/false 3.0.0 "$files/broken"
  printf '%s\n' '#!/bin/sh' 'case $* in *--validate) ;; daemon*) exit 1 ;; esac' \
    "exec /tmp/files/v1/skep-1.0.0-$(uname -m) \"\$@\"" >"$work/unstartable"
  package "$work/unstartable" 4.0.0 "$files/unstartable"
  (umask 077 && sleep 1 && package /bin/false 3.0.0 "$work/again")
  diff -r "$files/broken" "$work/again" || die "packaging is not reproducible"
  ! DOWNLOAD_URL='https://a/;b' package /bin/false 3.0.0 "$work/again" 2>/dev/null || die "a URL with a command was accepted"
  for target in x86_64 aarch64 armv7 armv6 macos_aarch64 macos_x86_64; do cross/package.sh /bin/false LICENSE 1.0.0 "$target" "$files/all"; done
}

# Only the sandbox unpacks these packages, because OpenRC would replace this machine's service scripts.
download_openrc() {
  local libraries
  apt_lists
  mapfile -t libraries < <(apt-cache depends openrc | grep -oE 'lib(rc|einfo)1[a-z0-9]*' | sort -u)
  mkdir -p "$files/openrc"
  (cd "$files/openrc" && apt-get -qq -o APT::Sandbox::User=root download openrc "${libraries[@]}") ||
    die "could not download OpenRC"
}

cargo_install() {
  # Each commit is checked out in a new folder, so an incremental cache would never be reused.
  CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --force --debug --git "file://$top" --rev "$(git rev-parse HEAD)" \
    --target-dir target/install --root "$work/cargo" "$@"
  strip -o "$files/skep" "$work/cargo/bin/skep"
}

[ $# -gt 0 ] || set -- package cluster script download openrc cargo cargo-locked
need_root tests/long/install/run.sh
need_rust
need_packages git:git strip:binutils ip:iproute2 nft:nftables runc:runc curl:curl pgrep:procps \
  python3:python3 busybox:busybox-static zsh:zsh fish:fish
work=$(mktemp -d "${TMPDIR:-/tmp}/skepinstall.XXXXXX")
trap 'rm -rf "$work"; give_back' EXIT
files=$work/files
cp -r tests/long/install "$files"

for case; do
  case $case in
  package | cluster | script | download) build_releases ;;
  openrc)
    build_releases
    download_openrc
    ;;
  cargo) cargo_install ;;
  cargo-locked) cargo_install --locked ;;
  *) die "unknown case '$case': use package, cluster, script, download, openrc, cargo or cargo-locked" ;;
  esac
  tests/lib/sandbox.sh "$files" cases.sh "${case%-locked}"
  echo "install $case: passed"
done
