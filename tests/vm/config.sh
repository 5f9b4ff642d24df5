#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --config`. Tests /etc/skep/daemon.json with a daemon
# that systemd runs.
set -eu
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

unit=/etc/systemd/system/skep.service
configure() { printf '{\n"data-root": "%s",\n%s\n}\n' "$1" "$2" >/etc/skep/daemon.json; }
settings() { skep info --format '{{.DockerRootDir}} {{.Labels}} {{.Swarm.LocalNodeState}}'; }
daemon_pid() { systemctl show -P MainPID skep; }

mkdir /etc/skep
configure /srv/skep '"lables": []'
contains "init with a typo" 'daemon.json:3: "lables": unknown key' "$(skep init 2>&1)"
[ ! -e $unit ]

configure /srv/skep '"labels": ["room=attic"]'
skep init >/dev/null
expect "settings" "/srv/skep [room=attic] active" "$(settings)"
grep -qx 'ExecStart=/usr/local/bin/skep daemon' $unit
grep -qx RequiresMountsFor=/srv/skep $unit
[ ! -e /var/lib/skep ]

pid=$(daemon_pid)
cp /usr/local/bin/skep /root/new
configure /srv/skep '"labels": "room=cellar"'
contains "upgrade with a bad file" 'daemon.json:3: "labels": expected a list' "$(skep upgrade /root/new 2>&1)"
expect "daemon after the refused upgrade" "$pid" "$(daemon_pid)"
configure /srv/skep '"labels": ["room=cellar"]'
skep upgrade /root/new
expect "settings after an upgrade" "/srv/skep [room=cellar] active" "$(settings)"

systemctl stop skep
mv /srv/skep /srv/moved
configure /srv/moved '"labels": []'
systemctl start skep
expect "settings after a move" "/srv/moved [] active" "$(settings)"
await "the unit waits for the new data root" grep -qx RequiresMountsFor=/srv/moved $unit

skep leave --force
systemctl stop skep
skep uninstall --force
[ ! -e $unit ]
[ ! -e /srv/moved ]
[ -e /etc/skep/daemon.json ]
echo "VMTEST OK config"
