#!/usr/bin/env bash
# Runs cargo on this folder's package, which is outside skep's workspace. It builds in target/linearizability.
#   usage: tests/long/linearizability/cargo.sh COMMAND [ARGUMENT…]
set -euo pipefail
cd "$(dirname "$0")"
CARGO_TARGET_DIR=$(realpath ../../..)/target/linearizability exec cargo "$1" --locked --quiet "${@:2}"
