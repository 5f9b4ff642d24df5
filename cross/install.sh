#!/bin/sh
# Installs or upgrades skep from a release folder or URL, and optionally joins a cluster.
# Nothing runs before the last line, so a truncated download piped into sh has no effect.
set -eu

usage() {
  cat <<'EOF'
Usage:  install.sh [--binary] [--dry-run] RELEASE [init|join ARG...]

Install or upgrade skep, then run 'skep init' or 'skep join' if given.
RELEASE is the folder or http(s) URL that holds SHA256SUMS and the release files.

With apt, this installs the .deb, runc and nftables. Without apt, or if
/usr/local/bin/skep exists, it installs the binary at that path.

Options:
  --binary    Install /usr/local/bin/skep even if apt is available
  --dry-run   Select and verify the file, but do not install it

Example:
  sudo sh install.sh ./dist join --token TOKEN 192.168.1.10:2377
EOF
}

die() {
  echo "install.sh: $*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null; }

# Sets `target` and its Debian name `architecture`.
detect_target() {
  [ "$(uname -s)" = Linux ] || die "skep runs only on Linux; this is $(uname -s)"
  case $(uname -m) in
  x86_64) target=x86_64 architecture=amd64 ;;
  aarch64 | arm64)
    target=aarch64 architecture=arm64
    # 32-bit Raspberry Pi OS boots a 64-bit kernel. Byte 4 of a 32-bit ELF file is 1.
    if [ "$(od -An -tu1 -j4 -N1 "$(command -v sh)" | tr -d ' ')" = 1 ]; then target=armv7 architecture=armhf; fi
    ;;
  armv7l | armv8l) target=armv7 architecture=armhf ;;
  armv6l) target=armv6 architecture=armhf ;;
  *) die "unsupported architecture $(uname -m): releases exist for x86_64, aarch64, armv7 and armv6" ;;
  esac
}

# Sets `suffix` to .deb, or to nothing for the binary. An upgrade keeps the method of the installation.
choose_format() {
  suffix=
  if [ -e "$program" ]; then
    return
  elif $binary_only; then
    [ ! -e /usr/bin/skep ] || die "$program would hide /usr/bin/skep: omit --binary, or remove the package first"
  elif has apt-get && [ "$(dpkg --print-architecture)" = "$architecture" ]; then
    suffix=.deb
  fi
}

fetch() {
  case $release in
  http://* | https://*)
    if has curl; then
      curl -fsSL --retry 3 --connect-timeout 30 -o "$work/$1" "$release/$1"
    elif has wget; then
      wget -q -T 30 -O "$work/$1" "$release/$1"
    else
      die "cannot download $release/$1: install curl or wget"
    fi
    ;;
  *) cat "$release/$1" >"$work/$1" ;;
  esac || die "cannot fetch $release/$1: check that RELEASE is a complete release folder or its URL"
}

# Fetches this machine's file into `work` and sets `file` to its name.
fetch_verified() {
  fetch SHA256SUMS
  grep -E "^[0-9a-f]{64}  skep-[0-9A-Za-z.+-]+-$target$suffix\$" "$work/SHA256SUMS" >"$work/sum" ||
    die "$release/SHA256SUMS lists no skep-VERSION-$target$suffix: build it with cross/build.sh $target"
  [ "$(wc -l <"$work/sum")" -eq 1 ] || die "$release/SHA256SUMS lists several versions: use one folder per release"
  read -r expected file <"$work/sum"
  fetch "$file"
  actual=$(sha256sum <"$work/$file")
  [ "${actual%% *}" = "$expected" ] ||
    die "checksum mismatch for $file; nothing was installed: copy or download the release again"
  echo "Verified $file"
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
}

install_completion() {
  if ! "$program" completion "$1" >"$work/$1" || ! install -D -m 644 "$work/$1" "$2"; then
    echo "install.sh: continuing without completion for $1" >&2
  fi
}

install_binary() {
  if [ -e "$program" ]; then
    "$program" upgrade "$work/$file"
  else
    install -D -m 755 "$work/$file" "$program.upgrade"
    mv "$program.upgrade" "$program"
  fi
  # `skep uninstall` removes these paths. Debian's fish does not search /usr/local.
  install_completion bash /usr/local/share/bash-completion/completions/skep
  install_completion zsh /usr/local/share/zsh/site-functions/_skep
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
    '') usage >&2 && exit 1 ;;
    *) break ;;
    esac
    shift
  done
  release=${1%/}
  shift
  case ${1-init} in
  init | join) ;;
  *) die "expected 'init' or 'join' after RELEASE, found '$1': see install.sh --help" ;;
  esac
  $dry_run || [ "$(id -u)" = 0 ] || die "installation needs root: run it with sudo"

  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT TERM
  detect_target
  choose_format
  fetch_verified
  if $dry_run; then return; fi
  if [ -n "$suffix" ]; then install_package; else install_binary; fi
  version=$("$program" --version)
  echo "Installed $version as $program"
  [ $# = 0 ] || "$program" "$@"
}

main "$@"
