#!/usr/bin/env bash
# Prints the size of the aarch64 file in dist/, and fails if it exceeds the budget.
#   usage: tests/release/size.sh
# With SIZE_OVERRUN=warn, it prints a warning instead, in the form that GitHub shows on the run's page.
set -euo pipefail
top=$(cd "$(dirname "$0")/../.." && pwd)
cd "$top"
. tests/lib/tools.sh

BYTES_MAX=$((12 << 20))

bytes=$(stat -c %s dist/skep-*-aarch64) || die "dist/ has no file for aarch64: run 'sudo cross/build.sh aarch64'"
echo "The binary for aarch64 has $bytes bytes, and its budget is $BYTES_MAX."
((bytes > BYTES_MAX)) || exit 0
overrun="the binary for aarch64 exceeds its budget by $((bytes - BYTES_MAX)) bytes"
[ "${SIZE_OVERRUN:-}" = warn ] || die "$overrun: tests/bench/size.py lists its largest parts"
echo "::warning::$overrun"
