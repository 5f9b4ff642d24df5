#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --systemd`. Runs tests/systemd.sh on cgroup v2, and checks
# that neither its sandbox nor tests/lib/isolate.sh changes the host, which runs a skep service of its own.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

host_state() {
  find /sys/fs/cgroup -name cgroup.subtree_control -print -exec cat {} \;
  find /sys/fs/cgroup/system.slice/skep*.service -name cgroup.procs -exec sort {} \;
  grep cgroup /proc/mounts
  sort /sys/kernel/security/apparmor/profiles
}

skep init
skep service create -d --name web --publish 80:80 skep/hello
await "the host's service responds" curl -fsS --max-time 5 http://127.0.0.1/
host_state >/tmp/before
contains "the host has skep's AppArmor profile" '^skep-default ' "$(cat /tmp/before)"

/usr/local/lib/vmtest/tests/systemd.sh /usr/local/bin/skep
echo "VMTEST tests/systemd.sh passed"
/usr/local/lib/vmtest/tests/lib/self-test.sh
/usr/local/lib/vmtest/tests/lib/isolate.sh sh -ec 'cp /usr/local/bin/skep ~ && cd && ./skep init --advertise-addr 127.0.0.1
  ./skep service create -q --limit-memory 64M --limit-cpu 0.5 skep/hello && ./skep uninstall --force'
echo "VMTEST a node runs in tests/lib/isolate.sh"

host_state >/tmp/after
diff /tmp/before /tmp/after
curl -fsS --max-time 20 -o /dev/null http://127.0.0.1/
echo "VMTEST OK systemd"
