#!/usr/bin/env bash
# The cases of tests/long/install/run.sh. They run under systemd in the sandbox, in the folder with the release files.
set -Eeuo pipefail
trap 'echo "error: line $LINENO failed: $BASH_COMMAND" >&2' ERR

die() {
  echo "error: $*" >&2
  exit 1
}

# prints TEXT COMMAND…: the command succeeds and its output contains TEXT.
prints() {
  local output
  output=$("${@:2}" 2>&1) || die "${*:2} failed: $output"
  [[ $output = *"$1"* ]] || die "${*:2} did not print '$1': $output"
}

# Prints the command's output only if it fails.
quietly() { prints '' "$@"; }

# fails_with TEXT COMMAND…
fails_with() {
  local output
  if output=$("${@:2}" 2>&1); then die "${*:2} succeeded: $output"; fi
  [[ $output = *"$1"* ]] || die "${*:2} did not print '$1': $output"
}

wait_for() {
  local deadline=$((SECONDS + 90))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || die "timed out waiting for: $*"
    sleep 0.2
  done
}

answers() { curl -sf -m 10 -o /dev/null "http://127.0.0.1:$1"; }

# create_web [GLOBAL FLAG…]: starts skep/hello on port 80 and sets `container` to its PID.
create_web() {
  skep "$@" service create --detach --name web --publish 80:80 skep/hello >/dev/null
  wait_for answers 80
  container=$(pgrep -xf '/skep hello')
}

# The daemon runs the binary of this release, and the original container still answers.
assert_runs() {
  cmp "$1"/skep-*-"$(uname -m)" "/proc/$(systemctl show --property=MainPID --value skep)/exe"
  [ "$(pgrep -xf '/skep hello')" = "$container" ] || die "the container restarted"
  answers 80
}

installed_files() {
  find /usr/bin /usr/local/{bin,share} /usr/share/{bash-completion,zsh,fish} /etc/{fish,systemd} -name '*skep*'
}

assert_removed() {
  [ -z "$(installed_files)" ] || die "files remain: $(installed_files)"
  if pgrep -af '^[^ ]*skep (daemon|proxy|shim|hello)'; then die "processes remain"; fi
  fails_with inactive systemctl is-active skep-tasks
}

# assert_completions PREFIX: Tab completes a command, a flag and a file name in each shell.
assert_completions() {
  python3 press_tab.py "source $1/share/bash-completion/completions/skep" bash --norc
  python3 press_tab.py 'autoload compinit; compinit -u -D' zsh -f
  prints create fish -c 'complete -C "skep -H unix:///a service cre"'
  prints --hostname fish -c 'complete -C "skep service create -p 80:80 --hostn"'
  prints cases.sh fish -c 'complete -C "skep upgrade case"'
}

case_package() {
  prints 'runc, nftables' dpkg-deb --field v1/*.deb Depends
  prints 'as /usr/bin/skep' sh v1/install.sh v1 init --advertise-addr 127.0.0.1
  create_web
  assert_runs v1
  assert_completions /usr
  fails_with 'would hide' sh v1/install.sh --binary v1

  prints 2.0.0 apt-get install -y ./v2/*.deb
  assert_runs v2
  # Simulates a cluster that a later release has finalized.
  echo 99 >/var/lib/skep/raft/feature-level
  fails_with 'rollback window has ended' dpkg -i v1/*.deb
  fails_with 'rollback window has ended' skep upgrade v1/skep-*-"$(uname -m)"
  skep --feature-level >/var/lib/skep/raft/feature-level
  assert_runs v2
  fails_with 'install the previous package' dpkg -i broken/*.deb
  prints Installed sh v1/install.sh v1
  assert_runs v1
  prints 'belongs to the skep package' skep upgrade v2/skep-*-"$(uname -m)"
  assert_runs v2

  skep volume create kept >/dev/null
  fails_with 'still in a cluster' dpkg --remove skep
  assert_runs v2
  skep leave --force >/dev/null
  dpkg --purge skep >/dev/null
  assert_removed

  dpkg -i v1/*.deb >/dev/null
  skep init --advertise-addr 127.0.0.1 >/dev/null
  prints kept skep volume ls
  prints 'apt remove skep' skep uninstall --force
  [ -x /usr/bin/skep ] || die "skep uninstall deleted a file of the package"
  dpkg --remove skep >/dev/null
  assert_removed

  # Without systemd the daemon is detached.
  rmdir /run/systemd/system
  prints Installed sh v1/install.sh v1 init --advertise-addr 127.0.0.1
  prints 'skep upgrade /usr/bin/skep' dpkg -i v2/*.deb
  skep upgrade /usr/bin/skep >/dev/null
  cmp /usr/bin/skep "/proc/$(cat /var/lib/skep/lock)/exe"
  fails_with 'still in a cluster' dpkg --remove skep
  skep leave --force >/dev/null
  dpkg --remove skep >/dev/null
  mkdir /run/systemd/system
  assert_removed
}

# `upgrade --cluster` on a packaged manager with autolock.
case_cluster() {
  quietly sh v1/install.sh v1 init --advertise-addr 127.0.0.1 --autolock
  create_web
  download v2/skep-*.tar.gz
  fails_with "download skep-2.0.0-$(uname -m).deb into" skep upgrade --cluster downloads
  fails_with 'No node was changed' skep upgrade --cluster broken
  fails_with 'rolled back' skep upgrade --cluster unstartable
  assert_runs v1
  prints 1.0.0 dpkg-query --show skep

  printf '%s\n' 'pre-invoke=false' >/etc/dpkg/dpkg.cfg.d/fail
  fails_with 'dpkg could not install its package' skep upgrade --cluster v2
  rm /etc/dpkg/dpkg.cfg.d/fail
  # Automatic updates hold this lock.
  python3 -c 'import fcntl, time; f = open("/var/lib/dpkg/lock-frontend", "w"); fcntl.lockf(f, fcntl.LOCK_EX); time.sleep(20)' &
  prints '(1 of 1)' skep upgrade --cluster v2
  assert_runs v2
  prints 2.0.0 dpkg-query --show skep
  prints 'already runs 2.0.0' skep upgrade --cluster v2
  # dpkg has replaced the file of the running daemon.
  quietly timeout 60 skep service create --name second --init skep/hello
  quietly skep service scale second=0
  quietly skep upgrade --cluster v1
  assert_runs v1
  skep uninstall --force >/dev/null
  dpkg --remove skep >/dev/null
  assert_removed
}

# select_on MACHINE ELF_CLASS DPKG_ARCHITECTURE [SYSTEM]: a dry run on a simulated machine.
select_on() {
  mkdir -p fake
  printf '%s\n' '#!/bin/sh' "[ \$1 = -m ] && echo $1 || echo ${4:-Linux}" >fake/uname
  printf '\177ELF%b' "\\0$2" >fake/sh
  printf '%s\n' '#!/bin/sh' "echo $3" >fake/dpkg
  chmod +x fake/*
  PATH=$PWD/fake:$PATH /bin/sh all/install.sh --dry-run all
}

# Starts a manager that runs no tasks, at 192.0.2.1 in its own network namespace.
start_manager() {
  ip netns add manager
  ip link add eth0 type veth peer name eth0 netns manager
  ip address add 192.0.2.2/24 dev eth0
  ip link set eth0 up
  printf '%s\n' 'address add 192.0.2.1/24 dev eth0' 'link set eth0 up' 'link set lo up' | ip -n manager -batch -
  cp v1/skep-*-"$(uname -m)" manager
  nsenter --net=/run/netns/manager ./manager daemon --data-root /run/manager-data --exec-root /run/manager >manager.log 2>&1 &
  wait_for ./manager "$1" info
  ./manager "$1" init --advertise-addr 192.0.2.1 --availability drain >/dev/null
}

case_script() {
  local machine class architecture file system token url=http://127.0.0.1:8000 manager=-Hunix:///run/manager/skep.sock
  while read -r machine class architecture file system; do
    [ "$(select_on "$machine" "$class" "$architecture" "$system")" = "Verified skep-1.0.0-$file" ] ||
      die "$machine with $architecture did not select $file"
  done <<'EOF'
x86_64  2 amd64 x86_64.deb
x86_64  1 i386  x86_64
aarch64 2 arm64 aarch64.deb
aarch64 1 armhf armv7.deb
armv8l  1 armhf armv7.deb
armv7l  1 armhf armv7.deb
armv6l  1 armhf armv6.deb
armv6l  1 armel armv6
arm64   2 none  macos_aarch64 Darwin
x86_64  2 amd64 macos_x86_64  Darwin
EOF
  fails_with 'unsupported architecture riscv64' select_on riscv64 2 riscv64
  sed -i /armv6/d all/SHA256SUMS
  fails_with 'lists no skep-VERSION-armv6' select_on armv6l 1 armhf

  python3 -m http.server --bind 127.0.0.1 8000 >/dev/null 2>&1 &
  wait_for answers 8000
  echo | tee -a all/skep-* >/dev/null
  fails_with 'checksum mismatch' sh v1/install.sh all
  fails_with 'checksum mismatch' sh v1/install.sh --binary $url/all
  fails_with 'cannot fetch' sh v1/install.sh $url/missing
  fails_with "expected 'init' or 'join'" sh v1/install.sh v1 --token x
  fails_with 'name the folder or URL' sh v2/install.sh init
  prints 'Verified skep-1.0.0' sh v1/install.sh --dry-run
  prints 'Verified skep-2.0.0' sh v1/install.sh --dry-run $url/v2
  fails_with 'needs root' setpriv --reuid 65534 sh -s v1 <v1/install.sh
  assert_removed

  start_manager $manager
  token=$(./manager $manager join-token --quiet worker)
  curl -fsS $url/v1/install.sh | prints 'as /usr/local/bin/skep' sh -s -- --binary join --token "$token" 192.0.2.1:2377
  create_web $manager
  assert_completions /usr/local
  prints 'as /usr/local/bin/skep' sh v2/install.sh v2
  assert_runs v2
  fails_with 'is not a skep binary' sh v2/install.sh broken
  assert_runs v2
  ./manager $manager leave --force >/dev/null
  skep uninstall --force >/dev/null
  assert_removed

  # The manual's steps for moving a running node to the package.
  prints Installed sh v1/install.sh --binary v1 init --advertise-addr 127.0.0.1
  create_web
  prints 'hides the packaged' dpkg -i v2/*.deb
  systemctl disable --now --quiet skep
  rm /usr/local/bin/skep
  sed -i s,/usr/local/bin/skep,/usr/bin/skep, /etc/systemd/system/skep.service
  systemctl enable --now --quiet skep
  assert_runs v2
  /usr/bin/skep uninstall --force >/dev/null
}

# download FILE…: fills the folder `downloads` as a browser does, without execute bits.
download() {
  rm -rf downloads
  install -D -m 644 -t downloads "${1%/*}"/{install.sh,SHA256SUMS} "$@"
}

# Runs the manual's command in the folder `downloads`, with the shell in the array `shell`.
install_download() { (cd downloads && "${shell[@]}" install.sh .); }

check_downloads() {
  local v1 v2 file
  v1=v1/skep-1.0.0-$(uname -m) v2=v2/skep-2.0.0-$(uname -m)
  for file in "$v1" "$v1.tar.gz"; do
    download "$file"
    prints 'as /usr/local/bin/skep' install_download
    cmp "$v1" /usr/local/bin/skep
    download "$v2${file#"$v1"}"
    prints 'as /usr/local/bin/skep' install_download
    cmp "$v2" /usr/local/bin/skep
    download "$v1.deb"
    fails_with "download ${v1#*/} or ${v1#*/}.tar.gz into" install_download
    skep uninstall --force >/dev/null
  done

  for file in "$v1" "$v1".{tar.gz,deb}; do
    download "$file"
    truncate -s 1000 "downloads/${file#*/}"
    fails_with "checksum mismatch for ${file#*/}; nothing was installed: copy or download" install_download
  done
  download "$v2"
  cp v1/SHA256SUMS downloads
  fails_with "download ${v1#*/}.deb or ${v1#*/} or ${v1#*/}.tar.gz into" install_download
  echo '<html>' >downloads/SHA256SUMS
  fails_with 'download SHA256SUMS again' install_download
  rm downloads/SHA256SUMS
  fails_with 'download SHA256SUMS into' install_download
  assert_removed

  download "$v1.deb"
  sed -i 's/$/\r/' downloads/SHA256SUMS
  prints 'as /usr/bin/skep' install_download
  getent group skep >/dev/null || die "the package has not created the group skep"
  download "$v2" "$v2.tar.gz"
  fails_with "download ${v2#*/}.deb into" install_download
  download v2/skep-* all/skep-*
  prints 'as /usr/bin/skep' install_download
  cmp "$v2" /usr/bin/skep
  dpkg --purge skep >/dev/null
  assert_removed
}

case_download() {
  local shell=(sh)
  check_downloads
  shell=(busybox sh)
  check_downloads

  # Like Alpine, this PATH has only BusyBox and no apt.
  mkdir applets
  busybox --install -s applets
  shell=(env "PATH=$PWD/applets" sh)
  download v1/skep-*.tar.gz
  prints 'as /usr/local/bin/skep' install_download
  [ ! -e /etc/init.d/skep ] || die "install.sh installed the OpenRC service under systemd"
  skep uninstall --force >/dev/null
  assert_removed
}

# Loads the image `bare`: a static busybox and no C library.
load_bare_image() {
  tar -C /bin -cf layer.tar busybox
  printf '{"architecture":"%s","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$(sha256sum layer.tar | cut -d' ' -f1)" >config.json
  echo '[{"Config":"config.json","RepoTags":["bare:latest"],"Layers":["layer.tar"]}]' >manifest.json
  tar -c manifest.json config.json layer.tar | skep load >/dev/null
}

case_cargo() {
  install skep /usr/local/bin/skep
  skep init --advertise-addr 127.0.0.1 >/dev/null
  create_web
  load_bare_image
  skep service create --detach --no-resolve-image --name bare --init --publish 81:80 bare /busybox httpd -f -h /etc >/dev/null
  wait_for answers 81/hostname
  pgrep -f '^/sbin/docker-init -- /busybox' >/dev/null
  skep uninstall --force >/dev/null
  assert_removed
}

# Unpacks Debian's OpenRC and hides systemd. The services that skep starts after are stubs, because the real
# ones change the kernel that the sandbox shares with the host.
set_up_openrc() {
  local file name
  for file in openrc/*.deb; do dpkg-deb --fsys-tarfile "$file" | tar -x --keep-directory-symlink -C /; done
  rm -rf /etc/init.d/* /etc/runlevels/*/* /run/systemd/system
  for name in cgroups nftables; do
    cat >"/etc/init.d/$name" <<'EOF'
#!/sbin/openrc-run
start() {
  [ "$RC_SVCNAME" = cgroups ] || sleep 3
  ! pgrep -f '^supervise-daemon skep' || echo "$RC_SVCNAME started after skep" >>/run/openrc-errors
}
stop() { :; }
EOF
    chmod +x "/etc/init.d/$name"
  done
  # OpenRC would move services out of the sandbox's cgroups, so its cgroup functions are stubs too.
  cat >/etc/rc.conf <<'EOF'
rc_parallel=YES
rc_cgroup_mode=legacy
rc_cgroup_cleanup=YES
cgroup_add_service() { :; }
cgroup_cleanup() { [ "$RC_SVCNAME" != skep ] || echo "OpenRC would kill the shims" >>/run/openrc-errors; }
EOF
  touch /etc/insserv.conf
  mkdir /run/openrc
  echo sysinit >/run/openrc/softlevel
  quietly rc-update add nftables default
  quietly openrc default
  quietly rc-service cgroups start
}

daemon_pid() { cat /var/lib/skep/lock; }

supervisor_pid() { ps -o ppid:1= -p "$(daemon_pid)"; }

is_supervised() { [[ $(readlink "/proc/$(supervisor_pid)/exe") = */supervise-daemon ]]; }

replaced() { [ "$(daemon_pid)" != "$1" ] && is_supervised; }

# OpenRC supervises the only daemon, which runs the binary of this release. The container has not restarted.
assert_supervised() {
  is_supervised || die "OpenRC does not supervise the daemon"
  [ -L /run/openrc/started/skep ] || die "OpenRC has not recorded the service as started (line ${BASH_LINENO[0]})"
  [ "$(pgrep -f '^[^ ]*skep daemon')" = "$(daemon_pid)" ] || die "several daemons are running"
  cmp "$1"/skep-*-"$(uname -m)" "/proc/$(daemon_pid)/exe"
  skep service ls >/dev/null
  [ "$(pgrep -xf '/skep hello')" = "$container" ] || die "the container restarted"
  answers 80
}

check_openrc_start_and_stop() {
  local pid
  # The service replaces the detached daemon of `skep init`, and does not inherit the caller's limits.
  quietly prlimit --nofile=2000: rc-service skep start
  assert_supervised v1
  grep -q '^Max open files  *1024 ' "/proc/$(supervisor_pid)/limits"
  # By default, OpenRC gives up after ten restarts.
  for _ in {1..11}; do
    pid=$(daemon_pid)
    kill -KILL "$pid"
    wait_for replaced "$pid"
  done
  wait_for skep info
  assert_supervised v1
  quietly rc-service skep restart
  assert_supervised v1
  quietly rc-service skep stop
  fails_with daemon skep service ls
  answers 80

  mkdir /etc/skep
  echo '{"typo": 1}' >/etc/skep/daemon.json
  fails_with typo rc-service skep start
  rm -r /etc/skep
  skep daemon --label by=hand 2>/dev/null &
  wait_for skep info
  fails_with 'move its options to /etc/skep/daemon.json' rc-service skep start
  kill $!
  wait $!
  quietly rc-service skep start
  assert_supervised v1
}

check_openrc_upgrade() {
  mkdir /etc/skep
  echo '{"typo": 1}' >/etc/skep/daemon.json
  fails_with 'the old daemon keeps running' sh v2/install.sh v2
  rm -r /etc/skep
  assert_supervised v1
  prints Installed sh v2/install.sh v2
  assert_supervised v2
  fails_with 'is not a skep binary' sh v2/install.sh broken
  assert_supervised v2
  fails_with 'restored the previous binary' sh v2/install.sh unstartable
  assert_supervised v2
  fails_with 'stop it there first' skep upgrade v1/skep-*-"$(uname -m)"
  fails_with 'runs under OpenRC' skep upgrade --cluster v1
  fails_with 'stop it there first' skep uninstall --force
  assert_supervised v2
}

check_openrc_shutdown_and_boot() {
  local runlevel
  load_bare_image
  mkdir /run/stopped
  skep service create --detach --no-resolve-image --name slow --mount type=bind,src=/run/stopped,dst=/out bare \
    /busybox sh -c 'trap "/busybox sleep 2; : >/out/cleanly; exit" TERM; : >/out/ready; /busybox sleep 1000 & wait' >/dev/null
  # Alpine shuts down with the first runlevel, and Debian with the second.
  for runlevel in shutdown off; do
    wait_for test -e /run/stopped/ready
    quietly openrc "$runlevel"
    [ -e /run/stopped/cleanly ] || die "openrc $runlevel did not wait for the container"
    if pgrep -af '^[^ ]*skep (daemon|hello)'; then die "processes survived openrc $runlevel"; fi
    rm /run/stopped/*

    # The lock makes the daemon fail at boot. The supervisor keeps trying.
    exec 3</run/skep/lock
    flock 3
    echo sysinit >/run/openrc/softlevel
    prints 'is not ready' openrc default 3<&-
    exec 3<&-
    wait_for answers 80
    container=$(pgrep -xf '/skep hello')
    assert_supervised v2
    prints started rc-service cgroups status
  done
  [ ! -e /run/openrc-errors ] || die "$(cat /run/openrc-errors)"
}

case_openrc() {
  set_up_openrc
  download "v1/skep-1.0.0-$(uname -m)"
  prints 'rc-update add skep default' busybox sh downloads/install.sh downloads init --advertise-addr 127.0.0.1
  tar -xzOf v1/skep-*.tar.gz --wildcards '*/skep.openrc' | cmp - /etc/init.d/skep
  create_web
  quietly rc-update add skep default
  check_openrc_start_and_stop
  check_openrc_upgrade
  check_openrc_shutdown_and_boot

  # The manual's steps for uninstalling.
  skep leave --force >/dev/null
  quietly rc-service skep stop
  quietly rc-update del skep default
  rm /etc/init.d/skep
  skep uninstall --force >/dev/null

  # The service also runs the packaged binary, and can start before `skep init`.
  prints 'rc-update add skep default' sh v1/install.sh v1
  hash -r
  quietly rc-service skep start
  skep init --advertise-addr 127.0.0.1 >/dev/null
  create_web
  prints 'as /usr/bin/skep' sh v2/install.sh v2
  assert_supervised v2
  skep leave --force >/dev/null
  quietly dpkg --remove skep
  [ ! -L /run/openrc/started/skep ] || die "OpenRC still supervises the removed daemon"
  echo '#!/sbin/openrc-run' >/etc/init.d/skep
  prints 'keeping your /etc/init.d/skep' sh v2/install.sh v2
  [ "$(wc -l </etc/init.d/skep)" = 1 ] || die "install.sh replaced the user's service"
  dpkg --purge skep >/dev/null
  mkdir /run/systemd/system
  assert_removed
}

[ -n "${SKEP_SANDBOX:-}" ] || die "this script changes the system: run it through tests/long/install/run.sh"
# The host may have skep installed.
rm -f /var/lib/dpkg/info/skep.prerm
dpkg --purge skep >/dev/null 2>&1
installed_files | xargs rm -rf
"case_$1"
