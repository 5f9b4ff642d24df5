#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh`, in the boot with cgroup_disable=memory. Checks that skep
# reports the missing controller, and still runs a service that has a memory limit.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

warning='memory limits have no effect'

skep init
expect "MemoryLimit, SwapLimit and PidsLimit" "false false true" \
  "$(skep info --format '{{.MemoryLimit}} {{.SwapLimit}} {{.PidsLimit}}')"
contains "/info has the warning" "$warning" "$(skep info --format '{{json .Warnings}}')"

output=$(timeout 300 skep service create --name limited --limit-memory 64M --publish 80:80 skep/hello 2>&1)
contains "service create prints the warning" "$warning" "$output"
await "the service responds" curl -fsS --max-time 5 http://127.0.0.1/
output=$(timeout 300 skep service create --name unlimited skep/hello 2>&1)
expect "warnings for a service without a limit" 0 "$(grep -c "$warning" <<<"$output")"
