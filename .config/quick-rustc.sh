#!/bin/sh
# Compiles a target of the workspace, with settings that a Cargo profile cannot express.
case " $* " in *" --crate-name "[a-z]*)
  # Keeps skep's assertions and overflow checks, but not the pointer checks that the standard
  # library inlines into its callers. They would add a tenth to the compile time.
  set -- "$@" -C debug-assertions=off -C overflow-checks=on -A explicit_builtin_cfgs_in_flags --cfg debug_assertions
  ;;
esac
case ${CARGO_PKG_NAME:-} in skep-base | skep-model | skep-raft | skep-logic)
  case " $* " in
    # Optimising these unit tests would take longer than running them.
    *" --test "*) exec "$@" -C opt-level=0 -C codegen-units=16 ;;
    # LLVM would optimise the code a second time to link its codegen units.
    *) exec "$@" -C lto=off ;;
  esac
  ;;
esac
case " $* " in
  *" --crate-name sim "*) exec "$@" -C lto=off ;;
  # This small test scans every source file several times.
  *" --crate-name tidy "*) exec "$@" -C opt-level=2 ;;
  *) exec "$@" ;;
esac
