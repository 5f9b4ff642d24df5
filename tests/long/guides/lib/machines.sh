# shellcheck shell=bash disable=SC2154 # run.sh sets $top and $work.
# Machines on which a guide can install packages, add users and write to /etc. Each has its own
# namespaces and an overlay of this machine's root file system. The caller's network namespace is
# their LAN, and has the name server and the registry. cloud-network.sh connects the VMs and their
# load balancer.

router=192.168.1.1
floating_ip=192.168.1.50
mirror=$router:5000
declare -A addresses=(
  [pi1]=192.168.1.11 [pi2]=192.168.1.12 [pi3]=192.168.1.13 [pi4]=192.168.1.14
  [laptop]=192.168.1.21 [ci]=192.168.1.22 [backup.example.net]=192.168.1.30
  [balancer]=203.0.113.10 [vm1]=203.0.113.11 [vm2]=203.0.113.12 [vm3]=203.0.113.13
)
# The PID 1 of each running machine, and its parent.
declare -A init_pids unshare_pids
server_pids=()
disk_count=0

start_network() {
  local name records=()
  mkdir "$work"/{layers,machines}
  mount -t tmpfs tmpfs "$work/layers"
  # The machines' package database must not change when the host installs a package.
  cp -a /var/lib/dpkg "$work/layers/dpkg"
  ip link set lo up
  # A bridge without an address of its own changes it when a port is added or removed.
  ip link add br0 up address 02:00:00:00:00:01 type bridge
  ip address add "$router/24" dev br0
  for name in "${!addresses[@]}"; do records+=("--host-record=$name,${addresses[$name]}"); done
  dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ "${records[@]}" \
    --host-record=localhost,127.0.0.1 "--host-record=blog.example.com,wiki.example.com,$floating_ip" \
    "--host-record=shop.example.com,${addresses[balancer]}" \
    >"$work/dnsmasq.log" 2>&1 &
  server_pids+=($!)
  registry_start "$work/registry" "$mirror"
}

stop_servers() {
  registry_stop "$work/registry"
  kill "${server_pids[@]}"
  wait "${server_pids[@]}"
  ip link del br0
  stop_cloud_network
}

build_release() {
  strip -o "$work/skep" "$SKEP"
  cross/package.sh "$work/skep" LICENSE 1.0.0 "$(uname -m)" "$work/release"
}

# Runs a shell command in the user's home directory.   usage: as USER@MACHINE COMMAND
as() {
  local user=${1%@*} home=/home/${1%@*}
  [ "$user" != root ] || home=/root
  timeout --kill-after=5 300 nsenter --target "${init_pids[${1#*@}]}" --mount --net --pid --uts --ipc \
    setpriv --reuid "$user" --regid "$user" --init-groups env -i -C "$home" HOME="$home" USER="$user" \
    SHELL=/bin/bash TERM=dumb PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin bash -c "$2"
}

# Runs skep's CLI as root.   usage: skep_on MACHINE ARGUMENT…
skep_on() { as "root@$1" "skep $(printf '%q ' "${@:2}")" </dev/null; }

# Runs as PID 1 of a machine, and reaps its orphans.   usage: boot_machine NAME DIRECTORY LAYERS
boot_machine() {
  set -e
  local root=$3/root
  mount -t overlay -o "lowerdir=/,upperdir=$3/upper,workdir=$3/work" overlay "$root"
  mount -t overlay -o "lowerdir=$3/../dpkg,upperdir=$3/dpkg-upper,workdir=$3/dpkg-work" overlay "$root/var/lib/dpkg"
  mount -t proc proc "$root/proc"
  mount --rbind /sys "$root/sys"
  mount --rbind /dev "$root/dev"
  mount -t tmpfs -o mode=755 tmpfs "$root/run"
  mount -t tmpfs tmpfs "$root/tmp"
  # These directories hide the host's users, settings, package lists and cron jobs.
  for directory in root home boot usr/local etc/skep etc/systemd/system etc/cron.d var/lib/apt/lists var/spool/cron; do
    mkdir -p "$3/$directory" "$root/$directory"
    mount --bind "$3/$directory" "$root/$directory"
  done
  # The data root cannot be on an overlay.
  mkdir -p "$root/srv/disk" "$root/run/old"
  mount --bind "$2" "$root/srv/disk"
  hostname "${1%%.*}"
  cd "$root"
  pivot_root . run/old
  umount --lazy /run/old
  touch /run/booted
  while :; do sleep infinity; done
}

has_booted() {
  init_pids[$1]=$(pgrep -P "${unshare_pids[$1]}") && [ -e "/proc/${init_pids[$1]}/root/run/booted" ]
}

mac_address() { echo "02:00:00:00:00:${addresses[$1]##*.}"; }

# Runs `ip` in the network namespace that has the other end of a machine's eth0.   usage: switch_ip MACHINE ARGUMENT…
switch_ip() { if [[ $1 = vm* ]]; then ip -n "gateway-$1" "${@:2}"; else ip "${@:2}"; fi; }

connect_machine() {
  local bridge=br0 address=${addresses[$1]} gateway=$router
  case $1 in
  vm*) bridge=lan address=10.0.${1#vm}.4 gateway=10.0.${1#vm}.1 ;;
  balancer) bridge=public gateway=$public_router ;;
  esac
  switch_ip "$1" link add "p${addresses[$1]##*.}" up master $bridge type veth \
    peer eth0 address "$(mac_address "$1")" netns "${init_pids[$1]}"
  as "root@$1" "ip link set lo up && ip link set eth0 up && ip address add $address/24 dev eth0 &&
    ip route add default via $gateway"
}

power_on() {
  unshare --mount --net --pid --uts --ipc --fork --kill-child \
    bash -c "$(declare -f boot_machine); boot_machine \"\$@\"" init "$1" "$work"/{machines,layers}/"$1" \
    </dev/null >>"$work/boot.log" 2>&1 &
  unshare_pids[$1]=$!
  wait_for "$1 to boot" has_booted "$1"
  connect_machine "$1"
}

# Does what skep.service does at boot.
start_daemon() { as "root@$1" 'mkdir /run/skep && setsid --fork skep daemon >/run/skep/daemon.log 2>&1 </dev/null'; }

# On cgroup v1, a container that a standby's round has paused cannot end until it is thawed.
#   usage: thaw_and_check_end INIT_PID TAGS
thaw_and_check_end() {
  local tag
  for tag in $2; do
    [ ! -d "/sys/fs/cgroup/freezer/skep-$tag" ] ||
      find "/sys/fs/cgroup/freezer/skep-$tag" -name freezer.state -exec sh -c 'echo THAWED >"$1"' sh {} \;
  done
  are_gone "$1"
}

# Disconnects a machine, kills all its processes and removes its cgroups.
power_off() {
  local tag tags
  tags=$(as "root@$1" 'nft list tables' | sed -n 's/.* skep_\([0-9a-z]*\)$/\1/p')
  switch_ip "$1" link del "p${addresses[$1]##*.}"
  kill -KILL "${init_pids[$1]}"
  wait_for "the processes of $1 to end" thaw_and_check_end "${init_pids[$1]}" "$tags"
  wait "${unshare_pids[$1]}" 2>/dev/null || :
  unset "init_pids[$1]"
  for tag in $tags; do
    find /sys/fs/cgroup -ignore_readdir_race -maxdepth 2 -name "skep-$tag" -print0 |
      xargs -0 -I{} find {} -depth -type d -delete
  done
}

remove_machine() {
  [ -z "${init_pids[$1]:-}" ] || power_off "$1"
  rm -rf "${work:?}"/{machines,layers}/"$1"
}

remove_machines() {
  local name
  for name in "${!addresses[@]}"; do remove_machine "$name"; done
}

# Starts a blank machine that has the release in its user's home directory.   usage: new_machine NAME [USER]
new_machine() {
  local user=${2:-pi}
  mkdir -p "$work/machines/$1" "$work/layers/$1"/{upper,work,dpkg-upper,dpkg-work,root}
  power_on "$1"
  # The names of a daemon's cgroups come from its data root, which must therefore be unique.
  disk_count=$((disk_count + 1))
  as "root@$1" 'bash -e' <<SCRIPT
rm -f /etc/hosts /etc/resolv.conf /etc/ssh/ssh_host_*
echo "127.0.0.1 localhost" >/etc/hosts
echo "nameserver $router" >/etc/resolv.conf
echo '{"data-root": "/srv/disk/$$-$disk_count", "registry-mirrors": ["http://$mirror"]}' >/etc/skep/daemon.json
groupadd -f $user
id $user >/dev/null 2>&1 || useradd --gid $user $user
usermod --password '*' --shell /bin/bash --home /home/$user $user
install -d -o $user -g $user /home/$user
echo '$user ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/$user
mkdir /boot/firmware /usr/local/{bin,sbin}
echo 'console=tty1 rootwait' >/boot/firmware/cmdline.txt
SCRIPT
  tar -C "$work/release" -c . | as "$user@$1" 'tar -x'
}

start_sshd() {
  as "root@$1" "mkdir /run/sshd && ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key &&
    echo 'Subsystem sftp internal-sftp' >/etc/ssh/sshd_config && /usr/sbin/sshd -E /run/sshd.log"
  wait_for "sshd on $1" as "root@$1" 'grep "Server listening on 0.0.0.0" /run/sshd.log'
}

# Lets a user log in to another machine.   usage: allow_login USER@CLIENT USER@SERVER
allow_login() {
  as "$1" "mkdir -p .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519 && cat .ssh/id_ed25519.pub" |
    as "$2" 'mkdir -p .ssh && cat >>.ssh/authorized_keys'
  as "$1" "ssh-keyscan -t ed25519 ${2#*@} >>.ssh/known_hosts"
}

print_diagnostics() {
  local name
  grep -v sigprocmask "$work/boot.log"
  for name in "${!init_pids[@]}"; do
    [[ $name = pi* || $name = vm* ]] || continue
    echo "==> $name"
    # shellcheck disable=SC2016 # The machine's shell expands the command.
    as "root@$name" 'tail -n 10 /run/skep/daemon.log; for service in $(skep service ls -q); do
      skep service ps --no-trunc "$service"; timeout 10 skep service logs --tail 5 "$service"; done'
  done
}
