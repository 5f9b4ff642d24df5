#!/usr/bin/env bash
# skep under a real systemd without a virtual machine: init, upgrade, an upgrade that is taken back, uninstall.
#   usage: sudo tests/systemd.sh [BINARY]     (default: the debug build; takes some seconds)
#
# Runs in tests/lib/sandbox.sh, on cgroup v1, hybrid or v2. `tests/vm.sh --systemd` runs it on v2.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
. "$top/tests/lib/tools.sh"

main_pid() { systemctl show --property=MainPID --value skep; }
container() { pgrep -f 'hello$'; }

# It is the same container, and it answers.
goes_on() {
  [ "$(container)" = "$1" ] || die "$2 changed the container: $1, $(container)"
  curl -sf http://127.0.0.1/ >/dev/null || die "no answer after $2"
}

# SYSTEMD_OFFLINE makes systemctl behave as in the chroot of an image that is being built.
enable_in_image() {
  install skep /usr/local/bin/skep
  SYSTEMD_OFFLINE=1 skep system enable || die "skep system enable"
  [ -z "$(ls -A /var/lib/skep 2>/dev/null)" ] || die "system enable wrote a data root into the image"
  systemctl daemon-reload
  systemctl is-enabled -q skep || die "system enable did not enable the unit"
  systemctl start skep && skep info >/dev/null || die "the enabled unit does not start"
  skep uninstall --force || die "skep uninstall after system enable"
}

inside() {
  local before daemon said
  export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
  install skep /usr/local/bin/skep
  skep init --advertise-addr 127.0.0.1 >/dev/null || die "skep init"
  systemctl is-active -q skep && systemctl is-enabled -q skep || die "the unit is not active and enabled"
  skep service create -q --name web --publish 80:80 skep/hello >/dev/null || die "service create"
  curl -sf --retry 100 --retry-delay 1 --retry-all-errors http://127.0.0.1/ >/dev/null || die "no answer"
  mkdir -p /etc/systemd/system/skep.service.d
  printf '[Service]\nEnvironment=SKEP_METRICS_ADDR=127.0.0.1:9323\n' >/etc/systemd/system/skep.service.d/metrics.conf
  systemctl daemon-reload
  systemctl restart skep
  before=$(container) daemon=$(main_pid)

  { cat /usr/local/bin/skep && echo; } >/tmp/new
  skep upgrade /tmp/new || die "skep upgrade"
  [ "$(main_pid)" != "$daemon" ] || die "the daemon was not started again"
  cmp /tmp/new /usr/local/bin/skep || die "the program was not replaced"
  goes_on "$before" "an upgrade"
  curl -sf http://127.0.0.1:9323/metrics >/dev/null || die "the metrics listener did not survive the upgrade"

  printf '#!/bin/sh\n[ "$1" = --version ] && echo skep version 9 && exit\n[ "$1" = --feature-level ] && echo 99 && exit\nexit 1\n' >/tmp/bad
  said=$(skep upgrade /tmp/bad 2>&1) && die "a program that does not start was taken: $said"
  [[ $said = *"skep 9 did not become ready"*"rolled back"* ]] || die "not told: $said"
  cmp /tmp/new /usr/local/bin/skep && systemctl is-active -q skep || die "the old program does not run again"
  goes_on "$before" "a bad upgrade"

  # As the power leaves it that goes before the new program is ready.
  mv /usr/local/bin/skep /usr/local/bin/skep.before-upgrade
  cp /tmp/bad /usr/local/bin/skep
  chmod 755 /usr/local/bin/skep
  systemctl restart skep || die "an upgrade that was cut off is not taken back"
  cmp /tmp/new /usr/local/bin/skep || die "the program of before is not back"
  goes_on "$before" "an upgrade that was cut off"
  # And as an upgrade leaves it that was ended by force: the daemon that is ready is the one to keep.
  cp /tmp/new /usr/local/bin/skep.before-upgrade
  : >/run/skep-upgrade
  systemctl restart skep || die "the daemon does not start"
  [ ! -e /usr/local/bin/skep.before-upgrade ] && [ ! -e /run/skep-upgrade ] || die "the next boot would go back"

  # A unit as an earlier release has written it follows; one that somebody has changed does not.
  local unit=/etc/systemd/system/skep.service tries
  # A daemon that has just started would update the unit while this test edits it.
  systemctl stop skep || die "the daemon does not stop"
  cp "$unit" /tmp/unit
  python3 -c '
import sys, zlib
text, mark, _ = open(sys.argv[1]).read().rpartition("# skep replaces")
text = text.replace("RestartSec=1s\n", "")
line = open(sys.argv[1]).read().splitlines()[-1][:-8]
open(sys.argv[1], "w").write(text + line + "%08x\n" % zlib.crc32(text.encode()))' "$unit"
  ! cmp -s /tmp/unit "$unit" || die "the unit was not made older"
  systemctl daemon-reload
  systemctl restart skep || die "the daemon does not start"
  for tries in $(seq 100); do cmp -s /tmp/unit "$unit" && break || sleep 0.1; done
  cmp /tmp/unit "$unit" || die "the unit does not follow the release"
  echo "# mine" >>"$unit"
  cp "$unit" /tmp/unit
  systemctl daemon-reload
  systemctl restart skep && sleep 1
  cmp /tmp/unit "$unit" || die "a unit that was changed by hand was replaced"
  goes_on "$before" "another unit"
  ! systemctl restart skep-tasks 2>/dev/null || die "the unit of the containers can be restarted by hand"
  goes_on "$before" "what restarts services after an update"

  rm -r /etc/systemd/system/skep.service.d
  skep uninstall --force || die "skep uninstall"
  enable_in_image
  said=$(find /usr/local/bin /run /etc/systemd /var/lib/skep -mindepth 1 -path '*skep*')
  [ -z "$said" ] || die "this is left: $said"
  ! pgrep -af 'skep (daemon|proxy|shim)|hello$' || die "these processes are left"
  echo "systemd: passed"
}

if [ -n "${SKEP_SANDBOX:-}" ]; then
  (inside) || exit 1
else
  need_root tests/systemd.sh
  need_systemd_tools
  work=$(mktemp -d "${TMPDIR:-/tmp}/skepsystemd.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  strip -o "$work/skep" "${1:-$(ls "$top"/target/*/debug/skep | head -n 1)}"
  # The clone may be invisible inside: below /tmp or /run, or on another file system.
  (cd "$top" && cp --parents tests/systemd.sh tests/lib/tools.sh "$work")
  "$top/tests/lib/sandbox.sh" "$work" tests/systemd.sh
fi
