# shellcheck shell=bash disable=SC2154 # guides.sh sets $top and $work.
# Extracts the fenced blocks of a guide, runs them on machines, and checks the results.
# A test selects a block by a TEXT that only this block's commands contain.
#
# A `console` block has commands after `$ `, and lines that they must print, in that order. Those lines
# may leave others out, have `…` for any text, and differ in spaces, IDs, times, sizes and versions.

declare -A used_blocks

# Selects the page that the following calls refer to. Each block becomes a file named by its line,
# and the output that it shows becomes a file of that name in `shown`.   usage: open_guide TOPIC|readme
open_guide() {
  page=$top/README.md blocks=$work/blocks/$1
  [ "$1" = readme ] || page=$(compgen -G "$top/src/docs/*/$1.md")
  mkdir -p "$blocks/shown"
  awk -v dir="$blocks" '
    /^[ \t]*(```|~~~)/ {
      if (file) { close(file); close(shown); file = "" }
      else { file = dir "/" NR; shown = dir "/shown/" NR; is_console = /console/; printf "" >file; printf "" >shown }
      next
    }
    file && is_console && !sub(/^[$] /, "") { print >shown; next }
    file { print >file }' "$page"
}

# Sets $block to the content of a block, after the substitutions.   usage: take_block TEXT
take_block() {
  local files
  mapfile -t files < <(grep -lF -e "$1" "$blocks"/[0-9]*)
  [ ${#files[@]} = 1 ] || die "${page##*/}: ${#files[@]} blocks contain '$1', expected one"
  used_blocks[${files[0]}]=1
  block=$(substitute "$(<"${files[0]}")")
  block_name=${page##*/}:${files[0]##*/}
}

check_all_blocks_used() {
  local file
  open_guide "$1"
  for file in "$blocks"/[0-9]*; do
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
export TERM=xterm LANG=C.UTF-8 && stty cols 140 rows 50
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

# Removes what differs from run to run.
normalise_output() {
  sed -E 's/[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]+(Z|[+-][0-9:]+)?/TIME/g
    s/\b[0-9a-z]{12,}\b/ID/g
    s/(Less than a|About a|[0-9.]+) ?(m?s|seconds?|minutes?|[kKM]?i?B)\b/AMOUNT/g
    s/ [0-9]+\.[0-9]+\.[0-9]+( |$)/ VERSION /g
    s/^-{3,}$/---/
    s/ +/ /g; s/^ //; s/ $//'
}

check_shown_output() {
  local shown actual at=0 pattern
  mapfile -t actual < <(normalise_output <<<"$output")
  while read -r shown; do
    pattern=$(sed 's/[][\*?()]/\\&/g; s/ *… */*/g' <<<"$shown")
    # shellcheck disable=SC2053 # The right side is a pattern.
    until [[ ${actual[at++]:-} = $pattern ]]; do
      [ $at -lt ${#actual[@]} ] || die "$block_name shows the line '$shown', but its commands print: $output"
    done
  done < <(normalise_output <<<"$(substitute "$(<"$blocks/shown/${block_name##*:}")")" | grep -vxF -e … -e '')
}

run_block() {
  try_block "$@" || die "$block_name failed on $1: $output"
  check_shown_output
}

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
  if WAIT_SECONDS=90 POLL_SECONDS=0.5 poll prints_exactly "${@:2}"; then
    say "ok: $1"
  else
    say "timed out"
    expect "$@"
  fi
}
