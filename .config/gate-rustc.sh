#!/bin/sh
# Adds Clippy to quick-rustc.sh.
#
# Clippy is the compiler, so linting needs no second pass over the source. It generates slower code,
# so rustc compiles the libraries; their unit tests contain all their code.
compile() { exec "$(dirname "$0")/quick-rustc.sh" "$@"; }
case " $* " in
  *" --crate-name skep"*" --crate-type lib "*) compile "$@" ;;
  # The gate only lints this program. libFuzzer would provide its main function.
  *" --crate-name fuzz "*) compile clippy-driver "$@" -C link-arg=-Wl,--unresolved-symbols=ignore-all ;;
  *" --crate-name "[a-z]*) compile clippy-driver "$@" ;;
  *) compile "$@" ;;
esac
