#!/usr/bin/env bash
# Fuzzes skep's own parsers (targets.rs) with libFuzzer, each for FUZZ_SECONDS (default 60).
#   usage: sudo tests/long/fuzz/run.sh [TARGET…]    (default: every directory in tests/data/fuzz)
#
# An input fails if it causes a panic or an overflow, takes over 2 s, or needs over 512 MB of memory or 2 GB of
# address space. It is saved in target/fuzz/failures; after the fix, keep it in tests/data/fuzz/TARGET.
# The corpus in target/fuzz/corpus grows from run to run.
set -euo pipefail
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
. tests/lib/tools.sh

out=$top/target/fuzz
need_packages g++:g++ python3:python3 prlimit:util-linux
need_rust
trap give_back EXIT

find_libfuzzer() { compgen -G "/usr/lib/llvm-*/lib/clang/*/lib/linux/libclang_rt.fuzzer-$(uname -m).a" | tail -n 1; }

build() {
  local libfuzzer option flags=(-C passes=sancov-module -C llvm-args=-sanitizer-coverage-level=3)
  libfuzzer=$(find_libfuzzer) || { apt_get libclang-rt-dev && libfuzzer=$(find_libfuzzer); }
  for option in inline-8bit-counters pc-table trace-compares; do flags+=(-C "llvm-args=-sanitizer-coverage-$option"); done
  # The dev profile keeps the overflow checks and debug assertions.
  RUSTFLAGS="${flags[*]} -C link-arg=$libfuzzer -C link-arg=-lstdc++ -C link-arg=-lc -C link-arg=-lm" CARGO_TARGET_DIR=$out \
    CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_DEV_DEBUG=0 \
    cargo build --quiet --locked --package skep --example fuzz
}

# Writes every golden message, sample Compose file and service spec into the directory $1.
write_seeds() {
  python3 - "$1" <<'PYTHON'
import hashlib, pathlib, re, sys
data, seeds = pathlib.Path("tests/data"), pathlib.Path(sys.argv[1])
texts = [file.read_text() for file in (data / "wire").iterdir()]
texts += [re.sub(r"\s", "", text) for text in texts]
found = [bytes.fromhex(word) for text in texts for word in re.findall(r"\b(?:[0-9a-f]{2}){3,}\b", text)]
samples = [*(data / "compose").rglob("*.yaml"), *(data / "api").glob("*.json")]
for seed in found + [file.read_bytes() for file in samples]:
    (seeds / hashlib.sha256(seed).hexdigest()).write_bytes(seed)
PYTHON
}

fuzz() {
  local log=$out/$1.log
  [ -d "tests/data/fuzz/$1" ] || die "no target '$1'; see tests/data/fuzz"
  mkdir -p "$out/corpus/$1"
  if FUZZ_TARGET=$1 prlimit --as=$((2 << 30)) --core=0 "$out/$(rustc --print host-tuple)/debug/examples/fuzz" \
    -max_total_time="${FUZZ_SECONDS:-60}" -timeout=2 -rss_limit_mb=512 -max_len=8192 -dict=tests/long/fuzz/dictionary.txt \
    -artifact_prefix="$out/failures/$1-" "$out/corpus/$1" "tests/data/fuzz/$1" "$out/seeds" >"$log" 2>&1; then
    # Without coverage feedback, libFuzzer would only send random bytes.
    awk -v name="$1" '$2 == "DONE" && $4 > 0 { print name ": " substr($1, 2) " inputs, " $4 " edges"; ok = 1 }
      END { exit !ok }' "$log"
  else
    say "$1 FAILED:"
    grep -v '^#[0-9]' "$log" | tail -n 25 | cut -c 1-300 >&2
    return 1
  fi
}

if [ $# = 0 ]; then
  targets=(tests/data/fuzz/*)
  set -- "${targets[@]##*/}"
fi
build
mkdir -p "$out/seeds" "$out/failures"
write_seeds "$out/seeds"
status=0
for target; do fuzz "$target" || status=1; done
exit "$status"
