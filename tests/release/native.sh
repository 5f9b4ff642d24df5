#!/usr/bin/env bash
# Runs this machine's binary from dist/ on the real kernel: under systemd, and as the demo's three nodes.
#   usage: sudo tests/release/native.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib/tools.sh

need_root "$0"
need_packages /usr/bin/sqlite3:sqlite3
binary=$(realpath -e dist/skep-*-"$(uname -m)") || die "first run: cross/build.sh $(uname -m)"
(cd dist && sha256sum --quiet --check SHA256SUMS)
tests/systemd.sh "$binary"
# shellcheck disable=SC2016 # The inner shell expands its argument.
tests/lib/isolate.sh sh -c '"$0" demo && "$0" demo --clean' "$binary"
