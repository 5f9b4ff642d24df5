#!/usr/bin/env bash
# Builds the client for macOS, and checks what can be seen without a Mac. The workflow runs the files on one.
#   usage: tests/release/macos.sh     or with the argument --built, to check the files that dist/ has
set -euo pipefail
top=$(cd "$(dirname "$0")/../.." && pwd)
cd "$top"
. tests/lib/tools.sh

[ "${1:-}" = --built ] || cross/build.sh macos_aarch64 macos_x86_64
need_packages llvm-objdump:llvm
for pair in aarch64:ARM64 x86_64:X86_64; do
  file=$(realpath -e dist/skep-*-"macos_${pair%:*}") || die "dist/ has no file for macos_${pair%:*}"
  headers=$(llvm-objdump --macho --private-headers "$file")
  grep -qE "^MH_MAGIC_64 +${pair#*:} .* EXECUTE .* PIE" <<<"$headers" || die "$file is no executable for ${pair#*:}"
  # Apple's ARM processors run no unsigned program.
  [ "${pair%:*}" != aarch64 ] || grep -q LC_CODE_SIGNATURE <<<"$headers" || die "$file is not signed"
  libraries=$(llvm-objdump --macho --dylibs-used "$file" | tail -n +2)
  ! grep -vE '^\s+/usr/lib/lib(System\.B|iconv\.2|charset\.1)\.dylib ' <<<"$libraries" ||
    die "$file needs a library that not every Mac has"
  ! grep -qaF -e "$top/" -e "${CARGO_HOME:-$HOME/.cargo}/" "$file" || die "$file names folders of this machine"
  tar -xzOf "$file.tar.gz" "${file##*/}/skep" | cmp - "$file" || die "$file.tar.gz does not contain $file"
  echo "${file##*/}: $(stat -c %s "$file") bytes"
done
