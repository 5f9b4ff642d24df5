#!/usr/bin/env bash
# The linker that cross/build.sh gives to rustc. `zig cc` rejects the lld options below, so this
# script lets zig link once and then repeats zig's lld command with them.
#   SKEP_LINKER_VARIABLE names the variable in which cargo-zigbuild passes its `zig cc` wrapper.
set -euo pipefail

if ! log=$(ZIG_VERBOSE_LINK=1 "${!SKEP_LINKER_VARIABLE}" "$@" 2>&1); then
  echo "$log" >&2
  exit 1
fi
# With an empty cache, zig first prints the commands that build musl.
if ! command=$(grep '^ld\.lld ' <<<"$log" | tail -n 1); then
  echo "zig did not print its lld command: $log" >&2
  exit 1
fi
read -ra arguments <<<"$command"
objects=()
for argument in "$@"; do [[ $argument != *.o ]] || objects+=("$argument"); done
order=$(mktemp)
trap 'rm -f "$order"' EXIT
python3 "$(dirname "$0")/function_order.py" symbols "${objects[@]}" >"$order"
# Folds identical functions, packs the relocations, which musl's start code applies, and places the
# functions of an idle node together.
python3 -m ziglang "${arguments[@]}" --icf=all --pack-dyn-relocs=relr \
  "--symbol-ordering-file=$order" --no-warn-symbol-ordering
