#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --connections`. Runs tests/bench/connections.sh, which needs
# a higher descriptor limit than some hosts allow. The kernel's command line sets COUNT and CASES.
set -euo pipefail

kernel_parameter() { sed -n "s/.* $1=\([^ ]*\).*/\1/p" /proc/cmdline; }

# Each connection has two conntrack entries on each node.
modprobe nf_conntrack
sysctl -qw net.netfilter.nf_conntrack_max=262144
IFS=, read -ra cases <<<"$(kernel_parameter cases)"
COUNT=$(kernel_parameter count) SKEP=/usr/local/bin/skep \
  /usr/local/lib/vmtest/tests/bench/connections.sh "${cases[@]}" 2>&1 | sed -u 's/^/VMTEST : /'
echo "VMTEST OK connections"
