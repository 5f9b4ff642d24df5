#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --hint`. Runs the unit tests of the write hint on
# Debian's kernel, and measures the kernel memory of a trace instance.
set -euo pipefail
shopt -s inherit_errexit

slab_kib() { awk '$1 == "Slab:" { print $2 }' /proc/meminfo; }

before=$(slab_kib)
mkdir /sys/kernel/tracing/instances/empty
echo "VMTEST a trace instance of Linux $(uname -r) takes $(($(slab_kib) - before)) KiB besides its buffers"
rmdir /sys/kernel/tracing/instances/empty

modprobe loop
HINT_ROUNDS=50 unit-tests --ignored --nocapture write_hint 2>&1 | sed -u 's/^/VMTEST : /' | tee /tmp/output
grep -q 'equal rounds' /tmp/output
echo "VMTEST OK hint"
