#compdef skep
# zsh completion for skep. To load it, after compinit: source <(skep completion zsh)

_skep() {
  local -a candidates
  candidates=(${(f)"$(${~words[1]} __complete "${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
  if (( $#candidates )); then
    candidates=("${(@)candidates/$'\t'/:}")
    _describe skep candidates
  else
    _files
  fi
}

# When zsh autoloads this file from fpath, the file is the body of the first call.
if [[ $funcstack[1] = _skep ]]; then _skep "$@"; else compdef _skep skep; fi
