#!/usr/bin/env bash
# Builds what people download: one static binary for each kind of board, stripped, position independent and
# the same bytes each time.
#   usage: sudo cross/build.sh [TARGET…]     TARGET is one of `all` below (default: all)
#
# Leaves in dist/: skep-VERSION-TARGET, its .tar.gz and .deb, its compilers in .buildinfo, install.sh and SHA256SUMS
# (cross/package.sh); files of an earlier run are removed. What was built is kept below target/cross, so that a second
# run builds only what has changed; there the binaries with their symbols are, too. For the target PROVED,
# tests/release/processor.rs is built beside them, for tests/release.sh. Builds one target at a time.
#
# The C compiler, the linker and musl come from zig. The standard library is compiled from rustup's source, because
# the prebuilt one adds about a megabyte of unwind tables.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh

# 0.15 is the last zig with musl's own malloc. Later ones replace it with an allocator that never returns small blocks
# to the kernel, and that makes every zeroed buffer resident. tests/bench/retention.sh shows the difference.
ZIG=0.15.2 ZIGBUILD=0.25.1
# The files for macOS have only the client. `skep upgrade --cluster` takes what follows a file's last hyphen for its target.
all=(x86_64 aarch64 armv7 armv6 macos_aarch64 macos_x86_64)
cache=${SKEP_CROSS:-$top/target/cross}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)

triple() {
  case $1 in
  x86_64 | aarch64) echo "$1-unknown-linux-musl" ;;
  armv7) echo armv7-unknown-linux-musleabihf ;;
  armv6) echo arm-unknown-linux-musleabihf ;;
  macos_aarch64 | macos_x86_64) echo "${1#macos_}-apple-darwin" ;;
  *) die "no target '$1'; there are: ${all[*]}" ;;
  esac
}

# The time of what is built, and not of the build: the newest change of anything that goes in. 0 for a tree that is
# no clone.
epoch() {
  [ -e .git ] || { echo 0 && return; }
  git log -1 --format=%ct -- src cross systemd .cargo Cargo.toml Cargo.lock LICENSE || die "git cannot read this clone"
}

need_zig() {
  zig=$cache/zig-$ZIG
  PATH=$zig/bin:$PATH
  [ -e "$zig/done" ] && return
  need_packages python3:python3
  python3 -c 'import ensurepip' 2>/dev/null || apt_get python3-venv
  say "fetching zig $ZIG"
  rm -rf "$zig"
  python3 -m venv "$zig"
  "$zig/bin/pip" install --quiet --disable-pip-version-check "ziglang==$ZIG" "cargo-zigbuild==$ZIGBUILD"
  touch "$zig/done"
}

# Sets `macos_libraries` to a folder with zig's list of the symbols of macOS. rustc also names three
# other libraries. The client uses nothing from them that libSystem lacks.
need_macos_libraries() {
  local name
  macos_libraries=$cache/macos-libraries
  mkdir -p "$macos_libraries"
  for name in System c m iconv; do
    cp "$zig"/lib/python*/site-packages/ziglang/lib/libc/darwin/libSystem.tbd "$macos_libraries/lib$name.tbd"
  done
}

# Sets `rust_source`.
need_rust_source() {
  rust_source=$(rustc --print sysroot)/lib/rustlib/src/rust
  [ -d "$rust_source/library" ] || rustup component add rust-src ||
    die "the source of Rust's standard library is needed: install Rust from https://rustup.rs"
}

# Leaves out unwinding and the backtrace printer, which needs symbols, and selects the small sort algorithms.
std=(-Z "build-std=std,panic_abort" -Z build-std-features=optimize_for_size)
# Each process relocates the source location of every panic, and so holds a private copy. Without the locations
# inside dependencies, every shim is 36 KiB smaller. A panic in skep's own code still names its line.
dependencies=(-Z profile-rustflags --config 'profile.release.package."*".rustflags=["-Zlocation-detail=none"]')
# The release profile aborts, so nothing ever reads the unwind tables: a tenth of the file.
link=(-C force-unwind-tables=no)
# Opt-level "z" disables MIR inlining. Inlining the smallest functions leaves LLVM fewer to compile.
link+=(-Z inline-mir=yes -Z inline-mir-threshold=15 -Z inline-mir-hint-threshold=20 -Z inline-mir-forwarder-threshold=15)

# Paths of this machine say nothing to others, and would make the bytes depend on it.
remapped() {
  local folder
  echo "$top=skep" "$cache=build" "$rust_source=rust" "$(readlink -m "$rust_source")=rust"
  for folder in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do echo "$folder=crates"; done
}

build() {
  local target=$1 triple name flags=() pair package=skep program=skep subcommand=zigbuild selection=(--bin skep)
  local c_flags="-g0 -fno-unwind-tables -fno-asynchronous-unwind-tables"
  triple=$(triple "$target")
  name=skep-$version-$target
  say "== $name ($triple), with $(rustc --version)"
  cargo fetch --quiet --locked --target "$triple"
  for pair in $(remapped); do
    flags+=(--remap-path-prefix "$pair")
    c_flags+=" -ffile-prefix-map=$pair"
  done
  flags+=("${link[@]}")
  if [[ $target = macos_* ]]; then
    package=skep-cli program=skep_client subcommand=rustc
    need_macos_libraries
    # zig's own linker for Mach-O crashes on this program.
    selection=(--package "$package" --bin "$program" -- -C linker=rust-lld -C linker-flavor=ld64.lld -L "$macos_libraries")
  else
    flags+=(-C link-self-contained=no -C link-arg=-pie -C "link-arg=-Wl,-z,stack-size=$((1 << 20))")
    flags+=(-C "linker=$top/cross/linker.sh")
  fi
  # Programs for 32 bits end in 2038 but for this: the crate `libc` knows musl as it was before 1.2. The
  # standard library's own copy of it has the second name for the setting.
  [[ $triple != arm* ]] || flags+=(--cfg=libc_unstable_musl_v1_2 --cfg=libc_unstable_musl_v1_2_3)
  local variable=${triple//-/_}
  # RUSTC_BOOTSTRAP: `build-std` is not stable. MALLOC_CONF: rustc compiles faster with huge pages.
  local zigbuild=(env "CARGO_TARGET_${variable^^}_RUSTFLAGS=${flags[*]}" "CFLAGS_$variable=$c_flags" \
    "SKEP_LINKER_VARIABLE=CARGO_TARGET_${variable^^}_LINKER" RUSTC_BOOTSTRAP=1 MALLOC_CONF=thp:always \
    CARGO_PROFILE_RELEASE_STRIP=none CARGO_TARGET_DIR="$cache/build" \
    cargo-zigbuild "$subcommand" --quiet --release --locked --target "$triple" "${std[@]}" "${dependencies[@]}")
  "${zigbuild[@]}" "${selection[@]}"
  mkdir -p "$cache/symbols" dist
  cp "$cache/build/$triple/release/$program" "$cache/symbols/$name"
  # An example enables the features of dev-dependencies, which must not reach the released binary.
  if [ "$target" = "${PROVED:-}" ]; then
    "${zigbuild[@]}" --example processor
    cp "$cache/build/$triple/release/examples/processor" "$cache/symbols/processor-$target"
  fi
  {
    rustc --version --verbose
    printf '%s\n' "target: $triple" "zig: $ZIG" "cargo-zigbuild: $ZIGBUILD"
  } >"dist/$name.buildinfo"
  llvm-objcopy --strip-all "$cache/symbols/$name" "$cache/$name"
  python3 cross/licences.py "$package" "$triple" "$zig" "$rust_source/library" >"$cache/$name.licences"
  cross/package.sh "$cache/$name" "$cache/$name.licences" "$version" "$target" dist
  say "   $(stat -c %s "dist/$name") bytes"
}

[ $# -gt 0 ] || set -- "${all[@]}"
for target; do triple "$target" >/dev/null; done
trap give_back EXIT
# An older file must not stand beside the sums of new ones.
rm -f dist/skep-* dist/SHA256SUMS
need_packages cc:gcc git:git tar:tar gzip:gzip llvm-objcopy:llvm dpkg-deb:dpkg
[ -n "${SOURCE_DATE_EPOCH:-}" ] || SOURCE_DATE_EPOCH=$(epoch)
export SOURCE_DATE_EPOCH
need_rust
need_rust_source
need_zig
for target; do build "$target"; done
say "dist/: $(ls dist | tr '\n' ' ')"
