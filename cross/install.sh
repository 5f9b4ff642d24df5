#!/bin/sh
# Installs or upgrades skep from a release folder or URL, and optionally joins a cluster.
# Nothing runs before the last line, so a truncated download piped into sh has no effect.
set -eu

# The release workflow has cross/package.sh write the release's address here.
download_url=

usage() {
  cat <<'EOF'
Usage:  install.sh [--binary] [--dry-run] [RELEASE] [init|join ARG...]

Install or upgrade skep, then run 'skep init' or 'skep join' if given.
RELEASE is the folder or http(s) URL that holds SHA256SUMS and the release files.
The script of a published release uses its own URL by default.
A folder needs only one file for this machine: the .deb, the binary or the .tar.gz.

With apt and the .deb, this installs the package, runc and nftables. Otherwise, or
if /usr/local/bin/skep exists, it installs the binary at that path. With OpenRC, it
also installs the service /etc/init.d/skep. On macOS, it installs only the client.

Options:
  --binary    Install /usr/local/bin/skep even if apt is available
  --dry-run   Select and verify the file, but do not install it

Example:
  sudo sh install.sh . join --token TOKEN 192.168.1.10:2377
EOF
}

die() {
  echo "install.sh: $*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null; }

# Prints the path of a program in PATH. BusyBox's shell may prefer its own applet of that name.
path_of() (
  IFS=:
  for entry in $PATH; do
    [ ! -x "$entry/$1" ] || { echo "$entry/$1" && exit; }
  done
  exit 1
)

# install_file MODE SOURCE PATH: replaces PATH atomically. Some builds of BusyBox have no `install`.
install_file() { mkdir -p "${3%/*}" && cp "$2" "$3.upgrade" && chmod "$1" "$3.upgrade" && mv "$3.upgrade" "$3"; }

is_macos() { [ "$(uname -s)" = Darwin ]; }

# macOS 14 and earlier have no sha256sum.
sha256() { if is_macos; then shasum -a 256; else sha256sum; fi; }

# Sets `target` and, on Linux, its Debian name `architecture`.
detect_target() {
  if is_macos; then
    if [ "$(uname -m)" = arm64 ]; then target=macos_aarch64; else target=macos_x86_64; fi
    return
  fi
  [ "$(uname -s)" = Linux ] || die "skep runs on Linux, and its client on macOS; this is $(uname -s): on Windows, use WSL"
  case $(uname -m) in
  x86_64) target=x86_64 architecture=amd64 ;;
  aarch64 | arm64)
    target=aarch64 architecture=arm64
    # 32-bit Raspberry Pi OS boots a 64-bit kernel. Byte 4 of a 32-bit ELF file is 1.
    if [ "$(od -An -tu1 -j4 -N1 "$(path_of sh)" | tr -d ' ')" = 1 ]; then target=armv7 architecture=armhf; fi
    ;;
  armv7l | armv8l) target=armv7 architecture=armhf ;;
  armv6l) target=armv6 architecture=armhf ;;
  *) die "unsupported architecture $(uname -m): releases exist for x86_64, aarch64, armv7 and armv6" ;;
  esac
}

# Sets `formats` to those that can be installed, best first. An upgrade keeps the method of the installation.
choose_formats() {
  formats='binary tar.gz'
  if [ -e "$program" ] || is_macos; then
    return
  elif $binary_only; then
    [ ! -e /usr/bin/skep ] || die "$program would hide /usr/bin/skep: omit --binary, or remove the package first"
  elif has apt-get && [ "$("$(path_of dpkg)" --print-architecture)" = "$architecture" ]; then
    if [ -e /usr/bin/skep ]; then formats=deb; else formats="deb $formats"; fi
  fi
}

is_url() { [ "${release#http://}" != "$release" ] || [ "${release#https://}" != "$release" ]; }

fetch() {
  if ! is_url; then
    cat "$release/$1" >"$work/$1"
  elif has curl; then
    curl -fsSL --retry 3 --connect-timeout 30 -o "$work/$1" "$release/$1"
  elif has wget; then
    wget -q -T 30 -O "$work/$1" "$release/$1"
  else
    die "cannot download $release/$1: install curl or wget"
  fi || die "cannot fetch $release/$1: check that RELEASE is a complete release folder or its URL"
}

# Sets `format`, `file` and the checksum `expected` for the best file that the release has for this machine.
choose_file() {
  missing=
  for format in $formats; do
    suffix=.$format
    [ "$format" != binary ] || suffix=
    tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64}  skep-[0-9A-Za-z.+-]+-$target$suffix\$" >"$work/sum" || continue
    [ "$(wc -l <"$work/sum")" -eq 1 ] || die "$release/SHA256SUMS lists several versions: use one folder per release"
    read -r expected file <"$work/sum"
    if is_url || [ -f "$release/$file" ]; then return; fi
    missing=${missing:+$missing or }$file
  done
  [ -z "$missing" ] || die "found no file that suits this machine and its installation: download $missing into $folder"
  die "$release/SHA256SUMS lists no skep-VERSION-$target: download SHA256SUMS again, or run cross/build.sh $target"
}

# Fetches this machine's file into `work`.
fetch_verified() {
  if ! is_url; then
    folder=$(CDPATH='' cd -- "$release/" 2>/dev/null && pwd) || die "$release is not a folder or an http(s) URL: see install.sh --help"
    [ -f "$release/SHA256SUMS" ] || die "the release's checksums are missing: download SHA256SUMS into $folder"
  fi
  fetch SHA256SUMS
  choose_file
  fetch "$file"
  actual=$(sha256 <"$work/$file")
  [ "${actual%% *}" = "$expected" ] ||
    die "checksum mismatch for $file; nothing was installed: copy or download it and SHA256SUMS again"
  echo "Verified $file"
}

has_openrc() { has openrc-run && [ ! -d /run/systemd/system ]; }

service_is_started() { has_openrc && [ -e /etc/init.d/skep ] && rc-service --quiet skep status >/dev/null 2>&1; }

install_openrc_service() {
  if [ -e /etc/init.d/skep ] && ! grep -q 'install.sh replaces this file' /etc/init.d/skep; then
    echo "install.sh: keeping your /etc/init.d/skep; this release's version is skep.openrc in the .tar.gz" >&2
    return
  fi
  # cross/package.sh inserts cross/skep.openrc here.
  cat >"$work/skep.openrc" <<'END_OF_SERVICE'
@OPENRC_SERVICE@
END_OF_SERVICE
  install_file 755 "$work/skep.openrc" /etc/init.d/skep
}

# A running daemon is not stopped for one that cannot read its configuration.
validate_config() {
  "$program" daemon --validate >/dev/null || die "the old daemon keeps running: fix the error, then run install.sh again"
}

# `skep upgrade` cannot restart a daemon that OpenRC supervises. Containers keep running meanwhile.
upgrade_openrc_service() {
  validate_config
  cp "$program" "$work/previous"
  # After a hangup or Ctrl-C, the script continues until the service runs again.
  trap : HUP INT TERM
  rc-service --nodeps skep stop
  if ! "$program" upgrade "$1"; then
    rc-service skep start
    exit 1
  fi
  if ! rc-service skep start; then
    install_file 755 "$work/previous" "$program"
    rc-service skep start
    die "the new daemon did not start; restored the previous binary"
  fi
  trap 'exit 1' HUP INT TERM
}

install_package() {
  program=/usr/bin/skep
  # apt reads the file as an unprivileged user.
  chmod 755 "$work"
  set -- install -y -qq -o DPkg::Lock::Timeout=300 --no-install-recommends --no-remove --reinstall --allow-downgrades
  if ! has runc || ! has nft; then
    apt-get -qq update || echo "install.sh: apt-get update failed; using the existing package lists" >&2
  fi
  DEBIAN_FRONTEND=noninteractive apt-get "$@" "$work/$file" || die "apt-get could not install $file: see its messages above"
  if service_is_started; then
    validate_config
    # After `restart` with --nodeps, OpenRC would take the running service for stopped.
    rc-service --nodeps skep stop
    rc-service skep start || die "the new daemon did not start: to roll back, install the previous package"
  fi
}

install_completion() {
  if ! "$program" completion "$1" >"$work/$1" || ! install_file 644 "$work/$1" "$2"; then
    echo "install.sh: continuing without completion for $1" >&2
  fi
}

install_binary() {
  binary=$work/$file
  if [ "$format" = tar.gz ]; then
    binary=$work/skep
    tar -xzOf "$work/$file" "${file%.tar.gz}/skep" >"$binary" || die "cannot unpack $file: see the message of tar above"
  fi
  if [ ! -e "$program" ] || is_macos; then
    install_file 755 "$binary" "$program"
  elif service_is_started; then
    upgrade_openrc_service "$binary"
  else
    "$program" upgrade "$binary"
  fi
  # `skep uninstall` removes these paths. Debian's fish does not search /usr/local.
  install_completion bash /usr/local/share/bash-completion/completions/skep
  install_completion zsh /usr/local/share/zsh/site-functions/_skep
  if is_macos; then return; fi
  install_completion fish /etc/fish/completions/skep.fish
  if ! has runc || ! has nft; then
    echo "install.sh: skep needs runc and nftables: install them with your package manager" >&2
  fi
}

main() {
  program=/usr/local/bin/skep binary_only=false dry_run=false
  PATH=$PATH:/usr/sbin:/sbin
  umask 022
  while :; do
    case ${1:-} in
    --binary) binary_only=true ;;
    --dry-run) dry_run=true ;;
    -h | --help) usage && exit ;;
    -*) die "unknown option $1: see install.sh --help" ;;
    *) break ;;
    esac
    shift
  done
  case ${1-init} in
  init | join) release=$download_url ;;
  *) release=${1%/} && shift ;;
  esac
  [ -n "$release" ] || die "name the folder or URL of the release, as in 'sh install.sh .': see install.sh --help"
  case ${1-init} in
  init | join) ;;
  *) die "expected 'init' or 'join' after RELEASE, found '$1': see install.sh --help" ;;
  esac
  [ $# = 0 ] || ! is_macos || die "a Mac cannot be a node: install the client without '$1', and run '$1' on a Linux machine"
  $dry_run || [ "$(id -u)" = 0 ] || die "installation needs root: run it with sudo"

  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT TERM
  detect_target
  choose_formats
  fetch_verified
  if $dry_run; then return; fi
  if [ "$format" = deb ]; then install_package; else install_binary; fi
  if has_openrc; then install_openrc_service; fi
  version=$("$program" --version)
  echo "Installed $version as $program"
  [ $# = 0 ] || "$program" "$@"
  if has_openrc && [ ! -e /etc/runlevels/default/skep ]; then
    echo "To start skep now and at boot, run: rc-update add skep default && rc-service skep start"
  fi
}

main "$@"
