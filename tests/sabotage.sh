#!/usr/bin/env bash
# Proves the simulation: puts classic bugs into a copy of the tree, each behind a switch, and shows that
# each is found within SEEDS seeds (2,000).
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

# Replaces text that is in a file exactly once.
replace() {
  local file=$1 old=$2 new=$3 text rest
  text=$(cat "$file" && printf x)
  rest=${text#*"$old"}
  [ "$rest" != "$text" ] || die "$file does not have the line: $old"
  [ "${rest#*"$old"}" = "$rest" ] || die "$file has more than once: $old"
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
cat >>"$work/tree/tests/sim/lib.rs" <<'EOF'

/// Whether this run has the bug of this number.
#[must_use]
pub fn has_bug(bug: usize) -> bool {
    static BUG: std::sync::LazyLock<Option<usize>> =
        std::sync::LazyLock::new(|| std::env::var("BUG").ok()?.parse().ok());
    *BUG == Some(bug)
}
EOF

# The dependencies are those of every other test; only what is simulated has to be fast.
simulate() {
  (cd "$work/tree" && CARGO_TARGET_DIR=$top/target cargo test --quiet --test sim "$@") </dev/null
}
simulate --no-run

missed=()
for bug in "${!names[@]}"; do
  name=${names[bug]} test=${tests[bug]} expect=${expected[bug]}
  [[ $name == *"${1:-}"* ]] || continue
  said=$work/$bug.txt
  from=$SECONDS
  BUG=$bug SEEDS=${SEEDS:-2000} NO_SHRINK=1 TRACE_LINES=0 FAILURES=1000 STOP_AT=$expect \
    simulate -- --exact "$test" >"$said" 2>&1 || true
  found=$(grep -aE "seed [0-9]+ FAILED: .*($expect)" "$said" | head -n 1 || true)
  if [ -n "$found" ]; then
    say "found  $name ($((SECONDS - from)) s): ${found:0:160}"
  else
    say "MISSED $name: see $said"
    missed+=("$name")
  fi
done
[ ${#missed[@]} = 0 ] || die "${#missed[@]} bugs were not found"
