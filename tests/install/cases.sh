#!/usr/bin/env bash
# The cases of tests/install.sh. They run under systemd in the sandbox, in the folder with the release files.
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

# select_on MACHINE ELF_CLASS DPKG_ARCHITECTURE: a dry run on a simulated machine.
select_on() {
  mkdir -p fake
  printf '%s\n' '#!/bin/sh' "[ \$1 = -m ] && echo $1 || echo Linux" >fake/uname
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
  local machine class architecture file token url=http://127.0.0.1:8000 manager=-Hunix:///run/manager/skep.sock
  while read -r machine class architecture file; do
    [ "$(select_on "$machine" "$class" "$architecture")" = "Verified skep-1.0.0-$file" ] ||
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
  fails_with 'needs root' setpriv --reuid 65534 sh -s v1 <v1/install.sh
  assert_removed

  start_manager $manager
  token=$(./manager $manager join-token --quiet worker)
  curl -fsS $url/v1/install.sh | prints 'as /usr/local/bin/skep' sh -s -- --binary $url/v1 join --token "$token" 192.0.2.1:2377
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

[ -n "${SKEP_SANDBOX:-}" ] || die "this script changes the system: run it through tests/install.sh"
# The host may have skep installed.
rm -f /var/lib/dpkg/info/skep.prerm
dpkg --purge skep >/dev/null 2>&1
installed_files | xargs rm -rf
"case_$1"
