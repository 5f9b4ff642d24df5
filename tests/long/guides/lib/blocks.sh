# shellcheck shell=bash disable=SC2154 # guides.sh sets $top and $work.
# Extracts the fenced blocks of a guide, runs them on machines, and checks the results.
# A test selects a block by a TEXT that only this block contains.

declare -A used_blocks

# Selects the guide that the following calls refer to. Each block becomes a file named by its line.
open_guide() {
  page=$top/src/docs/guides/$1.md blocks=$work/blocks/$1
  mkdir -p "$blocks"
  awk -v dir="$blocks" '
    /^[ \t]*(```|~~~)/ { if (file) { close(file); file = "" } else { file = dir "/" NR; printf "" >file }; next }
    file { print >file }' "$page"
}

# Sets $block to the content of a block, after the substitutions.   usage: take_block TEXT
take_block() {
  local files
  mapfile -t files < <(grep -lF -e "$1" "$blocks"/*)
  [ ${#files[@]} = 1 ] || die "${page##*/}: ${#files[@]} blocks contain '$1', expected one"
  used_blocks[${files[0]}]=1
  block=$(substitute "$(<"${files[0]}")")
  block_name=${page##*/}:${files[0]##*/}
}

check_all_blocks_used() {
  local file
  open_guide "$1"
  for file in "$blocks"/*; do
    [ -n "${used_blocks[$file]:-}" ] || die "$1.md:${file##*/}: the test does not run this block"
  done
}

# Waits for the prompt, because sudo discards what is typed ahead.
answer_prompt() {
  until grep -qF '[y/N]' "$work/output"; do sleep 0.2; done
  echo "$1"
}

# Runs a block in a terminal, and sets $output. The block stops at the first failed command. ANSWER
# is typed at a prompt.   usage: try_block USER@MACHINE TEXT [ANSWER]
try_block() {
  local status=0
  take_block "$2"
  say "-- $block_name on $1"
  # The working directory and the exported variables carry over to the user's next block.
  as "$1" 'touch .session && cat >.block' <<SCRIPT
set -e -o pipefail
. ~/.session
$block
{ export -p; echo "cd \$PWD"; } >~/.session
SCRIPT
  : >"$work/output"
  as "$1" "script -qec 'bash .block' /dev/null" < <(answer_prompt "${3:-n}") >"$work/output" 2>&1 || status=$?
  kill $! 2>/dev/null || :
  output=$(sed 's/\r$//; s/.*\r//; s/\x1b\[[0-9;?]*[A-Za-z]//g' "$work/output")
  [ -z "${VERBOSE:-}" ] || say "$output"
  return $status
}

run_block() { try_block "$@" || die "$block_name failed on $1: $output"; }

# Saves a block as a file, whose name the guide must mention.   usage: save_block USER@MACHINE PATH TEXT
save_block() {
  take_block "$3"
  say "-- $block_name as $2 on $1"
  grep -qF "${2##*/}\`" "$page" || die "${page##*/} does not name the file $2"
  as "$1" "cat >$2" <<<"$block"
}

# The last block must have printed a line that matches.   usage: printed PATTERN
printed() { grep -qE -e "$1" <<<"$output" || die "$block_name does not print /$1/: $output"; }

# usage: expect DESCRIPTION EXPECTED COMMAND…
expect() {
  local actual
  actual=$("${@:3}") || die "$1: '${*:3}' failed"
  [ "$actual" = "$2" ] || die "$1: expected '$2', got '$actual'"
  say "ok: $1"
}

prints_exactly() { [ "$("${@:2}")" = "$1" ]; }

# Like expect, but waits up to 90 seconds for the result.
eventually() {
  WAIT_SECONDS=90 POLL_SECONDS=0.5 poll prints_exactly "${@:2}" || say "timed out"
  expect "$@"
}
