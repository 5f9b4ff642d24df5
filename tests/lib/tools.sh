# Installs what a fresh Debian-like machine lacks, and says so. Sourced by run.sh, demo.sh, long.sh
# and the benchmarks; needs root for the packages.
#
#   need_packages PROGRAM:PACKAGE …   installs PACKAGE where PROGRAM is not on the path
#   need_c_compiler                   gcc and the C library's headers
#   need_rust                         a Rust toolchain of the version that Cargo.toml asks for
#   need_rust_linters                 its Clippy and rustfmt; a build with .config/gate.toml runs Clippy
#   need_docker_client                Debian's docker client, unpacked below target/, never installed
#   need_docker_proxy                 the same for docker-proxy
#   need_isolation_tools              the programs that tests/lib/isolate.sh runs
#   need_smoke_tools                  those, and the programs that the tests in tests/it/smoke.txt run
#   need_test_tools                   those, and the programs that the other integration tests run
#   need_systemd_tools                the programs that tests/systemd.sh runs
#   need_script_linters               the linters for shell and Python
#   need_gate_tools                   everything that `tests/run.sh --all` installs, except actionlint
#   need_node_modules                 the npm packages of tests/long/dashboard/package-lock.json, below target/
#   need_actionlint                   actionlint, below target/; ends the stage as not run if it is unavailable
#   give_back                         what was built belongs to who called sudo: their own builds go on there

say() { printf '%s\n' "$*" >&2; }

die() {
  say "error: $*"
  exit 1
}

# Ends a stage that cannot run on this machine. The summary lists it as not run.
NOT_RUN=77
not_run() {
  say "not run: $*"
  exit "$NOT_RUN"
}

# Repeats a command until it succeeds. Fails after a minute by default.
#   usage: [WAIT_SECONDS=N] [POLL_SECONDS=N] poll COMMAND…
poll() {
  local deadline=$((SECONDS + ${WAIT_SECONDS:-60}))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep "${POLL_SECONDS:-0.2}"
  done
}

# usage: wait_for DESCRIPTION COMMAND…
wait_for() { poll "${@:2}" || die "timed out waiting for $1"; }

need_root() {
  [ "$(id -u)" = 0 ] || die "$1 needs root: containers, namespaces and nft do. Run: sudo $1"
}

give_back() {
  local folder
  for folder in "$top/target" "$top/dist"; do
    [ -z "${SUDO_UID:-}" ] || [ ! -d "$folder" ] || chown -R "$SUDO_UID:${SUDO_GID:-$SUDO_UID}" "$folder"
  done
}

apt_updated=

apt_lists() {
  command -v apt-get >/dev/null || die "this machine has no apt-get: install the tools that $0 needs yourself"
  [ -z "$apt_updated" ] || return 0
  say "apt-get update"
  apt-get -qq update >/dev/null || say "warning: apt-get update failed; trying with the old lists"
  apt_updated=1
}

enabled_units() { [ ! -d /etc/systemd/system ] || find /etc/systemd/system -type l | sort; }

apt_get() {
  apt_lists
  say "installing: $*"
  # Debian starts a service when its package is installed; nothing here wants that.
  local policy=/usr/sbin/policy-rc.d mine=
  if [ ! -e "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
    mine=1
  fi
  local status=0 enabled
  enabled=$(enabled_units)
  DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "$@" >/dev/null || status=$?
  # Otherwise nginx, the registry and others would listen on this machine after its next boot.
  enabled_units | comm -13 <(echo "$enabled") - | xargs -r -d '\n' rm
  [ -z "$mine" ] || rm -f "$policy"
  [ "$status" = 0 ] || die "could not install: $*"
}

# `apt-cache show` also succeeds for a name that other packages only mention.
apt_has() { [[ $(apt-cache show "$1" 2>/dev/null) = *Package:* ]]; }

need_packages() {
  local pair missing=()
  for pair in "$@"; do
    PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%%:*}" >/dev/null || missing+=("${pair#*:}")
  done
  [ ${#missing[@]} = 0 ] || apt_get "${missing[@]}"
}

need_c_compiler() {
  need_packages cc:gcc
  # The package gcc only recommends the C library.
  [ -e /usr/include/stdio.h ] || apt_get libc6-dev
}

rust_version_wanted() { sed -n 's/^rust-version = "\(.*\)"/\1/p' "$top/Cargo.toml"; }

rust_is_new_enough() {
  command -v cargo >/dev/null && command -v rustc >/dev/null || return 1
  local have
  have=$(rustc --version | cut -d' ' -f2)
  [ "$(printf '%s\n%s\n' "$(rust_version_wanted)" "$have" | sort -V | head -n 1)" = "$(rust_version_wanted)" ]
}

need_rust() {
  [ -d "$HOME/.cargo/bin" ] && PATH="$HOME/.cargo/bin:$PATH"
  rust_is_new_enough && return
  need_c_compiler
  if ! command -v rustup >/dev/null; then
    apt_lists
    ! apt_has rustup || apt_get rustup
  fi
  if command -v rustup >/dev/null; then
    # The variable leaves the user's default toolchain as it is.
    RUSTUP_TOOLCHAIN=$(rust_version_wanted)
    export RUSTUP_TOOLCHAIN
    rustup toolchain install "$RUSTUP_TOOLCHAIN" --no-self-update --profile minimal >&2
  fi
  rust_is_new_enough || die "a Rust toolchain of $(rust_version_wanted) or newer is needed (https://rustup.rs)"
}

need_rust_linters() {
  # rustup provides these programs even without their components, but then they fail.
  if clippy-driver --version &>/dev/null && rustfmt --version &>/dev/null; then
    return
  elif command -v rustup >/dev/null; then
    rustup component add clippy rustfmt
  else
    die "Clippy and rustfmt are needed: install them for $(rustc --version)"
  fi
}

# Prints the path of the binary that cargo builds for this machine. $1 is debug, demo or release.
built_skep() { echo "${CARGO_TARGET_DIR:-$top/target}/$(rustc --print host-tuple)/$1/skep"; }

# Builds the release binary, and prints its path.
release_binary() {
  cargo build --release --quiet --manifest-path "$top/Cargo.toml" --bin skep && built_skep release
}

# Unpacks a package of Debian's. It is not installed: its engine must not be started.
unpack_docker() {
  say "fetching Debian's $1"
  mkdir -p "$top/target/tools/deb"
  apt_lists
  (cd "$top/target/tools/deb" && apt-get -qq download "$1") || die "could not fetch $1"
  dpkg-deb -x "$top"/target/tools/deb/"$1"_*.deb "$top/target/tools/docker.io"
}

# Sets DOCKER_CLIENT.
need_docker_client() {
  DOCKER_CLIENT=$top/target/tools/docker.io/usr/bin/docker
  export DOCKER_CLIENT
  [ -x "$DOCKER_CLIENT" ] && return
  local package=docker.io
  apt_lists
  apt_has docker-cli && package=docker-cli
  unpack_docker "$package"
  [ -x "$DOCKER_CLIENT" ] || die "$package holds no docker client"
}

# Sets DOCKER_PROXY.
need_docker_proxy() {
  local folder=$top/target/tools/docker.io
  mkdir -p "$folder"
  DOCKER_PROXY=$(find "$folder" -name docker-proxy -type f | head -n 1)
  [ -z "$DOCKER_PROXY" ] || return 0
  unpack_docker docker.io
  DOCKER_PROXY=$(find "$folder" -name docker-proxy -type f | head -n 1)
  [ -n "$DOCKER_PROXY" ] || die "docker.io holds no docker-proxy"
}

need_isolation_tools() { need_packages ip:iproute2 nft:nftables ps:procps unshare:util-linux tar:tar; }

need_smoke_tools() {
  need_isolation_tools
  need_packages runc:runc busybox:busybox-static nginx:nginx-light
  need_docker_client
}

need_test_tools() {
  need_smoke_tools
  need_c_compiler
  need_packages make:make setcap:libcap2-bin /usr/bin/sqlite3:sqlite3 avahi-daemon:avahi-daemon \
    strace:strace curl:curl wrk:wrk skopeo:skopeo umoci:umoci buildah:buildah \
    docker-registry:docker-registry openssl:openssl \
    dnsmasq:dnsmasq-base openvpn:openvpn mkfs.ext4:e2fsprogs debugfs:e2fsprogs losetup:mount mkntfs:ntfs-3g \
    dig:bind9-dnsutils htpasswd:apache2-utils prlimit:util-linux \
    iptables-legacy:iptables bsdtar:libarchive-tools zstd:zstd python3:python3 strip:binutils
  [ -e /usr/share/zoneinfo/Asia/Tokyo ] || apt_get tzdata
}

need_systemd_tools() {
  need_packages /lib/systemd/systemd:systemd ip:iproute2 nft:nftables runc:runc python3:python3 curl:curl \
    strip:binutils pgrep:procps
}

need_script_linters() { need_packages shellcheck:shellcheck pyflakes3:pyflakes3 mypy:mypy; }

need_gate_tools() {
  need_test_tools
  need_systemd_tools
  need_script_linters
  need_rust
  need_rust_linters
  need_node_modules
}

# Sets NODE_MODULES. Installs again when the lock file has changed.
need_node_modules() {
  local folder=$top/target/tools/npm manifests=$top/tests/long/dashboard
  export NODE_MODULES=$folder/node_modules
  command -v npm >/dev/null || die "Node.js 26 or newer is needed, with npm (https://nodejs.org)"
  cmp -s "$manifests/package-lock.json" "$folder/installed.json" && return
  say "installing the npm packages of tests/long/dashboard"
  mkdir -p "$folder"
  cp "$manifests/package.json" "$manifests/package-lock.json" "$folder"
  (cd "$folder" && npm ci --engine-strict --ignore-scripts --no-audit --no-fund --loglevel=error >&2) || die "npm ci failed"
  cp "$manifests/package-lock.json" "$folder/installed.json"
}

# Sets ACTIONLINT. Debian 12 has no package for it, and its Go is too old to build it.
need_actionlint() {
  local version=1.7.12
  local folder=$top/target/tools/actionlint-$version
  ACTIONLINT=$folder/bin/actionlint
  [ ! -x "$ACTIONLINT" ] || return 0
  if command -v micromamba >/dev/null; then
    say "installing actionlint $version from conda-forge"
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "actionlint=$version" >&2 ||
      die "micromamba could not install actionlint"
  # Go 1.21 introduced this variable, and downloads the newer toolchain that a module needs.
  elif [ -n "$(go env GOTOOLCHAIN 2>/dev/null)" ]; then
    say "building actionlint $version"
    GOTOOLCHAIN=auto GOBIN=$folder/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$version" ||
      die "go could not build actionlint"
  else
    ACTIONLINT=$(command -v actionlint) ||
      not_run "the workflows were not checked: install actionlint, micromamba, or Go 1.21 or newer"
  fi
}
