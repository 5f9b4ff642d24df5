#!/usr/bin/env bash
# Tests the simulation: plants the bugs of tests/data/sim/sabotage.txt in a copy of the tree, each behind
# a switch, and checks that its fault plan finds each. If a plan no longer does, the script searches SEEDS
# seeds (2,000), shrinks the first failure and writes the new plan to that file.
#   usage: tests/long/sabotage/run.sh [WORD]    only the bugs with that word in their name
set -euo pipefail
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
. tests/lib/tools.sh
need_rust
need_rust_linters
work=$top/target/sabotage
rm -rf "$work/tree"
mkdir -p "$work/tree"
git ls-files -z --cached --others --exclude-standard | tar --null -T - -cf - | tar -C "$work/tree" -xf -

# Replaces text that must occur exactly once in the file.
replace() {
  local file=$1 old=$2 new=$3 text rest
  text=$(cat "$file" && printf x)
  rest=${text#*"$old"}
  [ "$rest" != "$text" ] || die "$file does not contain: $old"
  [ "${rest#*"$old"}" = "$rest" ] || die "$file contains this more than once: $old"
  text=${text/"$old"/"$new"}
  printf %s "${text%x}" >"$file"
}

names=() tests=() expected=()
while IFS= read -r name; do
  case $name in '' | '#'*) continue ;; esac
  IFS= read -r test && IFS= read -r file && IFS= read -r old && IFS= read -r new && IFS= read -r expect
  replace "$work/tree/$file" "$old" "${new//BUG/skep_base::has_bug(${#names[@]})}"
  names+=("$name") tests+=("$test") expected+=("$expect")
done <tests/data/sim/sabotage.txt
cat >>"$work/tree/src/base/lib.rs" <<'EOF'

/// Whether the bug with this number is enabled.
#[must_use]
pub fn has_bug(bug: usize) -> bool {
    static BUG: std::sync::LazyLock<Option<usize>> =
        std::sync::LazyLock::new(|| std::env::var("BUG").ok()?.parse().ok());
    *BUG == Some(bug)
}
EOF

# Shares the target directory, so that the dependencies are not built again.
simulator=$(cd "$work/tree" && CARGO_TARGET_DIR=$top/target cargo test --quiet --config .config/gate.toml \
  -p skep-sim --test sim --no-run --message-format=json-render-diagnostics | sed -n 's|.*"executable":"\([^"]*\)".*|\1|p')

# Runs the current bug's test with these settings. Sets `found` to its first expected failure.
finds_bug() {
  env BUG="$bug" TRACE_LINES=0 FAILURES=1000 STOP_AT="$expect" "$@" "$simulator" --exact "$test" >"$output" 2>&1 || :
  found=$(grep -m 1 -aoE "seed [0-9]+ FAILED: .*($expect).*" "$output")
}

missed=()
for bug in "${!names[@]}"; do
  name=${names[bug]} expect=${expected[bug]} output=$work/$bug.txt
  [[ $name == *"${1:-}"* ]] || continue
  read -r test seed faults <<<"${tests[bug]}"
  plan="$seed $faults"
  if [ -n "$seed" ] && finds_bug NO_SHRINK=1 "$seed" ${faults:+"$faults"}; then
    say "found     $name: ${found:0:100}"
  elif finds_bug NO_SHRINK=1 SEED_START=0 SEEDS="${SEEDS:-2000}"; then
    finds_bug SEED="$(cut -d ' ' -f 2 <<<"$found")" || die "the failure does not repeat: see $output"
    plan=$(sed -n 's/^repeat with: \(.*\) cargo test.*/\1/p' "$output")
    replace tests/data/sim/sabotage.txt "$name"$'\n'"${tests[bug]}" "$name"$'\n'"$test $plan"
    say "new plan  $name: ${found:0:100}"
  else
    say "MISSED    $name: see $output"
    missed+=("$name")
    continue
  fi
  # A plan that fails anyway proves nothing about the bug, and tests/run.sh replays it.
  read -ra settings <<<"$plan"
  env NO_SHRINK=1 "${settings[@]}" "$simulator" --exact "$test" >"$output" 2>&1 ||
    die "$test $plan also fails without the planted bug: see $output"
done
[ ${#missed[@]} = 0 ] || die "${#missed[@]} bugs were not found"
