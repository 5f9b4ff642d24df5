#!/usr/bin/env bash
# Runs the README's commands that need root from a fresh clone of HEAD, on a machine that has just
# booted with systemd and an empty /run. Docker and an installed skep run there, and must not change.
#   usage: sudo tests/long/clone/run.sh [quick] [gate] [demo] [STAGE…]    (default: quick gate demo)
# `quick` is a plain tests/run.sh, and `gate` adds --all. The first part's time includes the dependencies.
# SKEP names the binary to install.
#
# The machine is tests/lib/sandbox.sh. It has no network, so it gets this machine's packages, crates
# and target/tools, but nothing that was compiled here. Root's toolchain must be on the root file system.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

[ $# -gt 0 ] || set -- quick gate demo
need_skep debug
need_gate_tools
need_actionlint
cargo fetch --quiet --locked
files=$(mktemp -d)
trap 'rm -rf "$files"; give_back' EXIT
git bundle create --quiet "$files/skep.bundle" HEAD
tar -cf "$files/tools.tar" target/tools/{actionlint-*,docker.io,npm}
strip -o "$files/skep" "$SKEP"
cp tests/long/clone/machine.sh "$files"
printf '%s\n' "$PATH" >"$files/path"
apt_lists
(cd "$files" && apt-get -qq -o APT::Sandbox::User=root download docker.io containerd tini)
SANDBOX_SECONDS=5400 tests/lib/sandbox.sh "$files" machine.sh "$@"
