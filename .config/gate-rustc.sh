#!/bin/sh
# Runs rustc with the optimisation levels of single targets, which a Cargo profile cannot set.
case " $* " in
  # Optimising these unit tests would take longer than running them.
  *" --crate-name skep_core "*" --test "*) exec "$@" -C opt-level=0 -C codegen-units=16 ;;
  # This small test scans every source file several times.
  *" --crate-name tidy "*) exec "$@" -C opt-level=2 ;;
  *) exec "$@" ;;
esac
