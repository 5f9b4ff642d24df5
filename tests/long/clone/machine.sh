#!/usr/bin/env bash
# The part of run.sh that runs in the sandbox.
set -euo pipefail
shopt -s inherit_errexit
files=$PWD
# The gate starts a sandbox of its own.
unset SKEP_SANDBOX
export CARGO_NET_OFFLINE=true
PATH=$(<path)
git -c init.defaultBranch=main -c advice.detachedHead=false clone --quiet skep.bundle '/var/tmp/fresh clone'
cd '/var/tmp/fresh clone'
tar -xf "$files/tools.tar"
. tests/lib/tools.sh

# The data roots of Docker and of the demo cannot be on the sandbox's overlay.
mkdir /var/tmp/lib
cp -a /var/lib/dpkg /var/tmp/lib
mount --bind /var/tmp/lib /var/lib
# systemd does this on a real machine, but not in a container.
mount --make-rshared /
# A test expects this device of a real machine in a privileged container.
mknod -m 600 /dev/kmsg c 1 11

for package in "$files"/*.deb; do dpkg-deb --fsys-tarfile "$package" | tar -C / -x --keep-directory-symlink; done
groupadd --force --system docker
systemctl daemon-reload
systemctl enable --quiet --now docker.socket docker.service

install "$files/skep" /usr/local/bin/skep
mkdir /etc/skep
echo '{"metrics-addr": "127.0.0.1:9323"}' >/etc/skep/daemon.json
skep init --advertise-addr 127.0.0.1 >/dev/null
skep service create --quiet --name web --publish 80:80 skep/hello >/dev/null
[ ! -e /run/netns ] || die "this machine has used network namespaces before"

machine_state() {
  systemctl show --property Id,ActiveState,MainPID,NRestarts skep skep-tasks docker
  systemctl list-units --all --plain --no-legend 'skep*'
  find /etc/{skep,systemd} /usr/local/bin /var/lib/skep -printf '%p %s %T@\n' | sort
  # Other programs share /run/netns, so the demo leaves that directory, empty.
  ls --ignore netns /run /var/lib /var/tmp
  [ ! -e /run/netns ] || ls /run/netns
  find /sys/fs/cgroup -type d -name 'skep*' | sort
  pgrep -a skep
  skep ps --all --quiet
  curl -sSf -o /dev/null http://127.0.0.1/
  curl -sSf --unix-socket /run/docker.sock http://docker/{containers,images}/json
  nft --stateless list ruleset 2>&1
  ip -o address
  cut -d' ' -f2 /proc/mounts
}

# Lets the node finish the writes of its first task.
sleep 5
machine_state >/tmp/before
for part; do
  case $part in
  demo) tests/demo.sh && tests/demo.sh --clean ;;
  quick) tests/run.sh ;;
  gate) tests/run.sh --all ;;
  *) tests/run.sh "$part" ;;
  esac || die "$part failed"
  machine_state >/tmp/after
  diff /tmp/before /tmp/after || die "$part has changed the machine"
  say "$part passed, and left the machine unchanged"
done
