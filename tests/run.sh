#!/usr/bin/env bash
# Runs the tests, and installs the tools that they need. Needs root.
#   usage: sudo tests/run.sh           what `cargo test` runs, and a few tests with real containers
#          sudo tests/run.sh --all     the gate: every check that a change must pass
#          sudo tests/run.sh STAGE…
# Prints one line for each stage, and details only for a failure. All output is in target/gate/STAGE.log,
# and the seconds of each test are in target/gate/test-times.txt.
# TEST_THREADS is the number of integration tests that run at once.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/stages.sh

default=(build simulation core layout smoke units)
# `lints` compiles the unit tests while the stages before `units` wait for their nodes.
gate=(format shell javascript build simulation lints core layout serial systemd harness integration units privileged)
# Every stage, in the order in which they start. `integration` includes the tests of `smoke`, and
# `variants` is a stage of tests/long.sh.
known=(format shell javascript build simulation lints core layout smoke serial systemd harness integration units
  privileged variants)
# These need only CPU. They run at the lowest priority whenever later stages leave a core idle.
background=(format shell javascript lints simulation core)
unit_targets=(--lib --bins --test fuzz_inputs --test client)
threads=${TEST_THREADS:-10}
out=target/gate
# The stable test runner prints per-test times only with RUSTC_BOOTSTRAP set. The compiler never sees it.
timed_runner=(env RUSTC_BOOTSTRAP=1 timeout --foreground --verbose 65m)

# usage: contains WORD ITEM…
contains() { [[ " ${*:2} " = *" $1 "* ]]; }

# rustc's allocator reads MALLOC_CONF. Huge pages save it most of its page faults.
gate_cargo() {
  MALLOC_CONF=thp:always cargo "$1" "${cargo_configs[@]}" --locked --quiet "${@:2}"
}

# Prints the test executables of the targets that the cargo arguments select.
test_binaries() {
  gate_cargo test --no-run --message-format=json-render-diagnostics "$@" |
    sed -n 's|.*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1|p' | grep .
}

# Runs a test executable with the variables that cargo would set.
run_tests() {
  CARGO_MANIFEST_DIR=$top PROPTEST_RNG_SEED=1 PROPTEST_CASES=${PROPTEST_CASES:-48} \
    "${timed_runner[@]}" "$@" -Z unstable-options --report-time | tee -a "$out/tests.log"
}

# `cargo fmt` would miss the modules that a macro declares.
stage_format() { find src tests -name '*.rs' -exec rustfmt --check --config skip_children=true {} +; }

# Later stages run the executables directly: cargo would wait for the background stages' build lock.
stage_build() {
  gate_cargo test --no-run "${build_targets[@]}"
  test_binaries --test tidy >"$out/tidy.path"
  test_binaries --test it >"$out/it.path"
}

stage_layout() {
  run_tests "$(<"$out/tidy.path")"
  sha256sum --quiet --check tests/data/released/SHA256SUMS || die "a file of a released format has changed: restore it"
}

# usage: run_unit_tests EXECUTABLE_PATTERN [ARGUMENT…]
run_unit_tests() {
  local binary binaries
  binaries=$(test_binaries "${unit_targets[@]}" | grep -P "/${1}[^/]*$")
  while read -r -u 3 binary; do run_tests tests/lib/isolate.sh "$binary" "${@:2}"; done 3<<<"$binaries"
}

# The tests of these crates use no clock, so they can wait for an idle core.
pure_crates='skep_(base|model|raft|logic|compose)-'

stage_core() {
  run_unit_tests "$pure_crates"
  # Only skep-raft has examples. With skep, the dependencies keep the features of the build.
  gate_cargo test --doc -p skep-raft -p skep
}

stage_units() { run_unit_tests "(?!$pure_crates)"; }

# The unit tests that need root. They are marked as ignored, so that `cargo test` passes without it.
stage_privileged() { run_unit_tests '' --ignored; }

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
  # This package is outside the workspace.
  tests/long/linearizability/cargo.sh clippy --all-targets -- --deny warnings
}

stage_simulation() { COUNTERS=1 gate_cargo test --test sim; }

# usage: run_integration_tests THREADS ARGUMENT…
run_integration_tests() { run_tests "$(<"$out/it.path")" --test-threads "$1" --exact "${@:2}"; }

# The test runner accepts a name that matches no test, so a renamed test would drop out unnoticed.
check_test_lists() {
  local names
  "$(<"$out/it.path")" --list --format terse | sed 's/: test$//' >"$out/it.names"
  names=$(printf '%s\n' "${smoke[@]}" "${serial[@]}" "${long[@]}" | grep -vxFf "$out/it.names") || :
  [ -z "$names" ] || die "tests/it/smoke.txt, serial.txt or long.txt names tests that do not exist: $names"
  names=$(printf '%s\n' "${smoke[@]}" "${serial[@]}" "${long[@]}" | sort | uniq -d)
  [ -z "$names" ] || die "tests/it/smoke.txt, serial.txt and long.txt name these tests more than once: $names"
}

stage_smoke() {
  check_test_lists
  run_integration_tests "$threads" "${smoke[@]}"
}

stage_serial() {
  check_test_lists
  run_integration_tests 1 "${serial[@]}"
}

stage_integration() { run_integration_tests "$threads" "${serial[@]/#/--skip=}" "${long[@]/#/--skip=}"; }

stage_variants() { run_integration_tests "$threads" "${long[@]}"; }

stage_systemd() { tests/systemd.sh "$(built_skep debug)"; }

stage_harness() { tests/lib/self-test.sh; }

# Installs what a stage needs besides the compiler. Stages run in parallel and apt does not, so
# they cannot do that themselves.
install_tools_for() {
  case $1 in
    shell) need_script_linters ;;
    javascript) need_node_modules ;;
    core | units | harness) need_isolation_tools ;;
    privileged) need_isolation_tools && need_packages mkfs.ext4:e2fsprogs losetup:mount ;;
    smoke) need_smoke_tools ;;
    serial | integration | variants) need_test_tools ;;
    systemd) need_systemd_tools ;;
  esac
}

# `running` maps background stages to their process ids.
declare -A running=() reported=()

report() {
  reported[$1]=1
  report_stage "$1"
}

# usage: start_in_background STAGE NICENESS
start_in_background() {
  # Job control gives the stage its own process group, so that `finish` can stop its children too.
  set -m
  (
    renice -n "$2" -p "$BASHPID" >/dev/null
    run_stage_quietly "$1"
    none_failed "$1"
  ) </dev/null &
  running[$1]=$!
  set +m
}

# usage: wait_for_background STAGE…
wait_for_background() {
  local name status=0
  for name; do
    wait "${running[$name]}" || status=1
    unset "running[$name]"
    report "$name"
  done
  return "$status"
}

finish() {
  local pid name
  for pid in "${running[@]}"; do kill -- "-$pid" 2>/dev/null || :; done
  wait_for_background "${!running[@]}" || :
  sed -n 's/^test \([^ ]*\) .*<\([0-9.]*\)s>$/\2 \1/p' "$out/tests.log" | sort -rn >"$out/test-times.txt"
  for name in "${stages[@]}"; do [ -n "${reported[$name]:-}" ] || report "$name"; done
  print_total "${stages[@]}"
  [ ${#left_out[@]} = 0 ] || say "'sudo tests/run.sh --all' also runs: ${left_out[*]}"
  give_back
}

build_targets=(--test tidy --test it)
case $* in
  '')
    set -- "${default[@]}"
    # These stages end too soon to hide a second build. One cargo process keeps all cores busy.
    build_targets+=("${unit_targets[@]}" --test sim)
    ;;
  --all) set -- "${gate[@]}" ;;
esac
# The default stages share a quicker build, without Clippy. Any other stage selects the gate's build.
is_quick=1
for name; do
  contains "$name" "${known[@]}" || die "usage: tests/run.sh [--all | STAGE…]    STAGE is one of: ${known[*]}"
  contains "$name" "${default[@]}" || is_quick=
  ! contains "$name" layout smoke serial integration systemd variants || set -- "$@" build
done
cargo_configs=(--config .config/gate.toml ${is_quick:+--config .config/quick.toml})
stages=() left_out=()
for name in "${known[@]}"; do
  if contains "$name" "$@"; then
    stages+=("$name")
  elif contains "$name" "${gate[@]}"; then
    left_out+=("$name")
  fi
done

need_root tests/run.sh
need_c_compiler
need_rust
[ -n "$is_quick" ] || need_rust_linters

mapfile -t smoke < <(grep '^[a-z]' tests/it/smoke.txt)
mapfile -t serial < <(grep '^[a-z]' tests/it/serial.txt)
mapfile -t long < <(grep '^[a-z]' tests/it/long.txt)
rm -rf "$out"
mkdir -p "$out"
touch "$out/tests.log"
stage_results=$out/stages.txt
trap finish EXIT

# The build needs none of the other tools, so it runs while they are installed.
! contains build "${stages[@]}" || start_in_background build 0
for name in "${stages[@]}"; do install_tools_for "$name"; done

for name in "${stages[@]}"; do
  if [ "$name" = build ]; then
    wait_for_background build
  elif contains "$name" "${background[@]}"; then
    start_in_background "$name" 19
  else
    run_stage_quietly "$name"
    report "$name"
    none_failed "$name"
  fi
done
wait_for_background "${!running[@]}"
