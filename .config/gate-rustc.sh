#!/bin/sh
# Compiles a target of the workspace, with settings that a Cargo profile cannot express.
#
# Clippy is the compiler, so linting needs no second pass over the source. It generates slower code,
# so rustc compiles the two libraries; their unit tests contain all their code.
case " $* " in *" --crate-name "[a-z]*)
  # Keeps skep's assertions and overflow checks, but not the pointer checks that the standard
  # library inlines into its callers. They would add a tenth to the compile time.
  set -- "$@" -C debug-assertions=off -C overflow-checks=on -A explicit_builtin_cfgs_in_flags --cfg debug_assertions
  ;;
esac
case " $* " in
  # Optimising these unit tests would take longer than running them.
  *" --crate-name skep_core "*" --test "*) exec clippy-driver "$@" -C opt-level=0 -C codegen-units=16 ;;
  *" --crate-name skep"*" --crate-type lib "*) exec "$@" ;;
  # This small test scans every source file several times.
  *" --crate-name tidy "*) exec clippy-driver "$@" -C opt-level=2 ;;
  # The gate only lints this program. libFuzzer would provide its main function.
  *" --crate-name fuzz "*) exec clippy-driver "$@" -C link-arg=-Wl,--unresolved-symbols=ignore-all ;;
  *" --crate-name "[a-z]*) exec clippy-driver "$@" ;;
  *) exec "$@" ;;
esac
