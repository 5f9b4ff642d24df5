#!/usr/bin/env bash
# Runs every check that a change must pass. Installs missing tools. Needs root.
#   usage: sudo tests/run.sh [STAGE…]    (default: all stages)
# TEST_THREADS is the number of integration tests that run at once. Logs and times go to target/gate/.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/stages.sh

# `lints` compiles the unit tests while the stages before `units` wait for their nodes.
all=(format shell javascript build simulation lints layout serial systemd harness integration units)
# These need only CPU. They run at the lowest priority whenever later stages leave a core idle.
background=(format shell javascript lints simulation)
out=target/gate
# The stable test runner prints per-test times only with RUSTC_BOOTSTRAP set. The compiler never sees it.
timed_runner=(env RUSTC_BOOTSTRAP=1 timeout --foreground --verbose 30m)

# rustc's allocator reads MALLOC_CONF. Huge pages save it most of its page faults.
gate_cargo() {
  MALLOC_CONF=thp:always cargo "$1" --config .config/gate.toml --locked --quiet --features skep/fuzzing "${@:2}"
}

# Prints the test executables of the targets that the cargo arguments select.
test_binaries() {
  gate_cargo test --no-run --message-format=json-render-diagnostics "$@" |
    sed -n 's|.*"executable":"\([^"]*/deps/[^"/]*\)".*|\1|p'
}

# Runs a test executable with the variables that cargo would set. Logs all output and prints
# everything except the lines of passed tests.
run_tests() {
  CARGO_MANIFEST_DIR=$top PROPTEST_RNG_SEED=1 PROPTEST_CASES=${PROPTEST_CASES:-48} \
    "${timed_runner[@]}" "$@" -Z unstable-options --report-time |
    tee -a "$out/tests.log" | sed -u '/ \.\.\. ok <[0-9.]*s>$/d'
}

# `cargo fmt` would miss the modules that a macro declares.
stage_format() { find src tests -name '*.rs' -exec rustfmt --check --config skip_children=true {} +; }

# Later stages run the executables directly: cargo would wait for the background stages' build lock.
stage_build() {
  gate_cargo test --no-run --test tidy --test it
  test_binaries --test tidy >"$out/tidy.path"
  test_binaries --test it >"$out/it.path"
}

stage_layout() {
  run_tests "$(<"$out/tidy.path")"
  sha256sum --quiet --check tests/data/released/SHA256SUMS || die "a file of a released format has changed: restore it"
}

stage_units() {
  local binary binaries
  test_binaries --lib --bins >"$out/units.path"
  mapfile -t binaries <"$out/units.path"
  [[ ${binaries[*]} = */deps/skep_core-* ]] || die "cargo did not build the unit tests of skep-core"
  for binary in "${binaries[@]}"; do run_tests tests/lib/isolate.sh "$binary"; done
}

stage_shell() {
  find .ci .config cross src systemd tests -type f \( -name '*.sh' -o -name '*.openrc' -o -path .ci/run \) |
    grep -vxFf .config/shellcheck-exempt.txt | xargs -d '\n' shellcheck --external-sources
  find tests cross/function_order.py -name '*.py' -exec pyflakes3 {} +
  mypy --strict --cache-dir "$out/mypy" cross/function_order.py
  # This is last, so that the other checks run on a machine that cannot install actionlint.
  need_actionlint
  "$ACTIONLINT" .github/workflows/*.yml
}

stage_javascript() {
  "$NODE_MODULES/.bin/biome" ci --error-on-warnings --config-path .config/biome.json src/cli/commands/dashboard tests/long/dashboard
  "$NODE_MODULES/.bin/tsc" --project .config/tsconfig.json
}

# Clippy is the compiler (.config/gate-rustc.sh). cargo repeats the warnings of targets that are already built.
stage_lints() {
  gate_cargo test --no-run --all-targets
  gate_cargo test --no-run --all-targets --message-format json >"$out/lints.json"
  ! grep -q '^{"reason":"compiler-message"' "$out/lints.json" || die "fix the warnings above"
}

stage_simulation() { gate_cargo test --test sim; }

stage_integration() {
  run_tests "$(<"$out/it.path")" --test-threads "${TEST_THREADS:-6}" --exact "${serial[@]/#/--skip=}"
}

stage_serial() {
  local binary name
  binary=$(<"$out/it.path")
  for name in "${serial[@]}"; do
    [ -n "$("$binary" --list --format terse --exact "$name")" ] || die "tests/it/serial.txt: no test $name"
  done
  run_tests "$binary" --test-threads 1 --exact "${serial[@]}"
}

stage_systemd() { tests/systemd.sh "$(built_skep debug)"; }

stage_harness() { tests/lib/self-test.sh; }

declare -A running=()

start_in_background() {
  # Job control gives the stage its own process group, so that `finish` can stop its children too.
  set -m
  (
    renice -n 19 -p "$BASHPID" >/dev/null
    run_stage "$1"
    none_failed "$1"
  ) </dev/null >"$out/$1.log" 2>&1 &
  running[$1]=$!
  set +m
}

wait_for_background() {
  local name status=0
  for name in "${!running[@]}"; do
    wait "${running[$name]}" || status=1
    unset "running[$name]"
    cat "$out/$name.log"
  done
  return "$status"
}

finish() {
  local pid
  for pid in "${running[@]}"; do kill -- "-$pid" 2>/dev/null || :; done
  wait_for_background || :
  sed -n 's/^test \([^ ]*\) .*<\([0-9.]*\)s>$/\2 \1/p' "$out/tests.log" | sort -rn >"$out/test-times.txt"
  say $'\n'"seconds per test: $out/test-times.txt"
  print_summary "${all[@]}"
  give_back
}

requested=" ${*:-${all[*]}} "
for name; do
  [[ " ${all[*]} " = *" $name "* ]] || die "usage: tests/run.sh [STAGE…]    STAGE is one of: ${all[*]}"
  case $name in layout | integration | serial | systemd) requested+="build " ;; esac
done

need_root tests/run.sh
need_gate_tools

mapfile -t serial < <(grep '^[a-z]' tests/it/serial.txt)
rm -rf "$out"
mkdir -p "$out"
touch "$out/tests.log"
stage_results=$out/stages.txt
trap finish EXIT

for name in "${all[@]}"; do
  [[ $requested = *" $name "* ]] || continue
  if [[ " ${background[*]} " = *" $name "* ]]; then
    start_in_background "$name"
  else
    run_stage "$name"
    none_failed "$name"
  fi
done
wait_for_background
