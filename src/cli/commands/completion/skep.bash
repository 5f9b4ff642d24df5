# shellcheck shell=bash
# bash completion for skep. To load it: source <(skep completion bash)

_skep() {
  local words=() line=$COMP_LINE index word name
  # bash also splits words at ':' and '='. Rejoin the pieces that no whitespace separates.
  for ((index = 0; index <= COMP_CWORD; index++)); do
    word=${COMP_WORDS[index]}
    if ((index == 0)) || [[ $line = [[:space:]]* ]]; then
      words+=("$word")
    else
      words[-1]+=$word
    fi
    line=${line#*"$word"}
  done
  COMPREPLY=()
  while read -r name _; do
    COMPREPLY+=("$name")
  done < <("${1/#\~/$HOME}" __complete "${words[@]:1}" 2>/dev/null)
}

complete -o default -F _skep skep
