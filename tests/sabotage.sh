#!/usr/bin/env bash
# Tests the simulation: plants the bugs of tests/data/sim/sabotage.txt in a copy of the tree, each behind
# a switch, and checks that each is found within SEEDS seeds (2,000).
#   usage: tests/sabotage.sh [WORD]    only the bugs with that word in their name
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
need_rust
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
  replace "$work/tree/$file" "$old" "${new//BUG/crate::has_bug(${#names[@]})}"
  names+=("$name") tests+=("$test") expected+=("$expect")
done <tests/data/sim/sabotage.txt
cat >>"$work/tree/src/core/lib.rs" <<'EOF'

/// Whether the bug with this number is enabled.
#[must_use]
pub fn has_bug(bug: usize) -> bool {
    static BUG: std::sync::LazyLock<Option<usize>> =
        std::sync::LazyLock::new(|| std::env::var("BUG").ok()?.parse().ok());
    *BUG == Some(bug)
}
EOF

# Shares the target directory, so that the dependencies are not built again.
simulate() {
  (cd "$work/tree" && CARGO_TARGET_DIR=$top/target cargo test --quiet -p skep-sim --test sim "$@") </dev/null
}
simulate --no-run

missed=()
for bug in "${!names[@]}"; do
  name=${names[bug]} test=${tests[bug]} expect=${expected[bug]}
  [[ $name == *"${1:-}"* ]] || continue
  output=$work/$bug.txt
  started=$SECONDS
  BUG=$bug SEEDS=${SEEDS:-2000} NO_SHRINK=1 TRACE_LINES=0 FAILURES=1000 STOP_AT=$expect \
    simulate -- --exact "$test" >"$output" 2>&1 || true
  found=$(grep -aE "seed [0-9]+ FAILED: .*($expect)" "$output" | head -n 1 || true)
  if [ -n "$found" ]; then
    say "found  $name ($((SECONDS - started)) s): ${found:0:160}"
  else
    say "MISSED $name: see $output"
    missed+=("$name")
  fi
done
[ ${#missed[@]} = 0 ] || die "${#missed[@]} bugs were not found"
