#!/usr/bin/env bash
# Builds the release files and proves what their users rely on: one static, position independent file
# without symbols, small enough, that runs on the processor it is for, and the checksums beside it.
#   usage: tests/release.sh [TARGET…]     those of cross/build.sh for Linux; the default includes macOS
#
# A processor of another kind is emulated for the program alone, which shows that it starts there. What takes
# the daemon is tried on a real kernel in an emulated machine: tests/release/serves.sh.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/machine.sh

# What AWS-LC and musl only enter where they have found the processor to have it, and what the unwinder has for others.
DETECTED='neon|armv8|_hw[_>]|gcm_[a-z]+_v8|bsaes|vpaes|clmul|__a_(cas|barrier)_v7|VFPv3'

macos=()
[ $# -gt 0 ] || { set -- x86_64 aarch64 armv7 armv6 && macos=(macos_aarch64 macos_x86_64); }
need_packages qemu-arm-static:qemu-user-static zstd:zstd readelf:binutils llvm-objdump:llvm python3:python3 curl:curl sha256sum:coreutils
PROVED=armv6 cross/build.sh "$@" "${macos[@]}"
[ ${#macos[@]} = 0 ] || tests/release/macos.sh --built
symbols=${SKEP_CROSS:-target/cross}/symbols
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
work=$(mktemp -d "${TMPDIR:-/tmp}/skeprelease.XXXXXX")
server=
trap '[ -z "$server" ] || kill "$server" 2>/dev/null || :; rm -rf "$work"; give_back' EXIT

# Sets `run`: what a program of this target is started with on this machine.
emulator() {
  run=()
  case $1 in
  x86_64) [ "$(uname -m)" = x86_64 ] || run=(qemu-x86_64-static) ;;
  aarch64) run=(qemu-aarch64-static -cpu cortex-a53) ;;
  armv7) run=(qemu-arm-static -cpu cortex-a7) ;;
  # The processor of the first Raspberry Pi and of the Zero.
  armv6) run=(qemu-arm-static -cpu arm1176) ;;
  esac
}

is_static() {
  file=$1
  readelf -hW "$file" | grep -q 'Type: *DYN' || die "$file is not position independent"
  ! readelf -lW "$file" | grep -q INTERP || die "$file wants an interpreter"
  ! readelf -dW "$file" | grep -q NEEDED || die "$file wants libraries"
  ! readelf -SW "$file" | grep -qE ' \.(symtab|debug_info) ' || die "$file has symbols"
  ! grep -qaF -e "$top/" -e "${CARGO_HOME:-$HOME/.cargo}/" "$file" || die "$file names folders of this machine"
}

# Makes a docker-archive of two layers, one packed with gzip and one with zstd.
packed_image() {
  local stage=$work/image kind ids=()
  for kind in gzip zstd; do
    mkdir -p "$stage/$kind"
    head -c 100000 /dev/urandom | base64 >"$stage/$kind/$kind"
    tar -C "$stage/$kind" -cf "$stage/$kind.tar" "$kind"
    ids+=("\"sha256:$(sha256sum "$stage/$kind.tar" | cut -d' ' -f1)\"")
    "$kind" -qc "$stage/$kind.tar" >"$stage/$kind.layer"
  done
  printf '{"architecture":"arm","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":[%s,%s]}}' "${ids[@]}" >"$stage/config.json"
  echo '[{"Config":"config.json","RepoTags":["packed:1"],"Layers":["gzip.layer","zstd.layer"]}]' >"$stage/manifest.json"
  tar -C "$stage" -cf "$work/packed.tar" manifest.json config.json gzip.layer zstd.layer
}

# Functions with an instruction that ARMv6 has not, from a file with symbols. The file's own word on what
# it needs is taken away: it is the first object's alone, and llvm-objdump would believe it. A label that
# begins with a dot is a place in the function before it.
beyond_v6() {
  llvm-objcopy --remove-section=.ARM.attributes "$1" "$work/armv6" || die "cannot copy $1"
  llvm-objdump -d --mcpu=arm1176jzf-s "$work/armv6" >"$work/listing" || die "cannot read $1"
  [ "$(grep -c '^[0-9a-f]* <' "$work/listing")" -gt 1000 ] || die "nothing is found in $1"
  awk '/^[0-9a-f]+ <[^$.]/ { name = $2 } /<unknown>/ { print name }' "$work/listing" | sort -u | grep -viE "$DETECTED" || :
}

answers() {
  local target=$1 file=$2 port=$((20000 + RANDOM % 10000)) deadline=$((SECONDS + 60))
  [ "$("${run[@]}" "$file" --version)" = "skep version $version" ] || die "$file does not tell its version"
  # Not `grep -q`: what it leaves unread would be an error of the program.
  "${run[@]}" "$file" --help | grep '^ *service ' >/dev/null || die "$file does not help"
  PORT=$port "${run[@]}" "$file" hello >"$work/$target.log" 2>&1 &
  server=$!
  until curl -sf "http://127.0.0.1:$port/" >/dev/null; do
    kill -0 "$server" 2>/dev/null || die "$file hello ended: $(cat "$work/$target.log")"
    [ $SECONDS -lt $deadline ] || die "$file hello does not answer"
    sleep 0.1
  done
  kill "$server" && wait "$server" 2>/dev/null || :
  server=
}

# Two daemons of an ARM file in a machine. A kernel for aarch64 runs programs for all three kinds of it.
serves() {
  local file=$1
  prepare_arm "$work" "$file" tests/release/serves.sh
  timeout 900 "${emulated[@]}" || :
  grep -q "all proved" "$work/console" || die "$file does not serve: $(tail -n 40 "$work/console")"
}

for target; do
  name=skep-$version-$target file=dist/skep-$version-$target
  is_static "$file"
  emulator "$target"
  answers "$target" "$file"
  [ "$target" = x86_64 ] || serves "$file"
  bytes=$(stat -c %s "$file")
  if [ "$target" = armv6 ]; then
    # The machine above has a newer processor, on which other code is chosen for ciphers.
    packed_image
    "${run[@]}" "$symbols/processor-$target" "$work/log" "$work/packed.tar" || die "the parts of $file do not work on its processor"
    beyond=$(beyond_v6 "$symbols/$name")
    [ -z "$beyond" ] || die "$file has instructions that ARMv6 lacks, in: $beyond"
  fi
  tar -tzf "$file.tar.gz" | sort | tr '\n' ' ' | grep -q "$name/LICENCES-OF-PARTS.txt .*$name/skep .*$name/skep.openrc .*$name/skep.service" ||
    die "$file.tar.gz is not whole"
  dpkg-deb --fsys-tarfile "$file.deb" | tar -xO ./usr/bin/skep | cmp - "$file" || die "$file.deb does not contain $file"
  compiler=$(head -n 1 "$file.buildinfo")
  [[ $compiler = rustc\ * && $(readelf -p .comment "$symbols/$name") = *"rustc version ${compiler#rustc }"* ]] ||
    die "$file.buildinfo does not name the compiler of $file"
  echo "$name: $bytes bytes, runs${run:+ with ${run[*]}}"
  python3 tests/bench/size.py "$symbols/$name" 25
done
(cd dist && sha256sum --quiet --check SHA256SUMS)
# Last, so that a file that is too large has passed all else and has its table above.
[[ " $* " != *" aarch64 "* ]] || tests/release/size.sh
