# shellcheck shell=bash disable=SC2154 # The caller sets the variables.
# Runs Docker Engine on a machine, in its own mount and PID namespaces.

engine_programs=$tools/docker.io/usr
engine_cgroup=compose-peer-$$
engine_pids=()

# The packages are only unpacked, because skep behaves differently beside an installed engine.
need_engine() {
  local pair
  need_conda docker-compose docker-compose=5.5 docker-compose
  say "$(basename "$tools"/docker-compose/conda-meta/docker-compose-*.json .json)"
  for pair in sbin/dockerd:docker.io bin/containerd:containerd bin/tini-static:tini; do
    [ -x "$engine_programs/${pair%:*}" ] || (unpack_docker "${pair#*:}") || not_run "cannot fetch ${pair#*:}"
  done
  need_docker_client
}

# Unpacks the engine of Debian testing, and points engine_programs at it. apt uses its own package
# lists, so the machine's sources do not change.
need_current_engine() {
  local dir=$tools/docker-testing keyring=/usr/share/keyrings/debian-archive-keyring.gpg mirror package
  local apt=(apt-get -qq -o "Dir::Etc::SourceList=$dir/apt/sources.list" -o Dir::Etc::SourceParts=-
    -o "Dir::State=$dir/apt" -o "Dir::Cache=$dir/apt")
  engine_programs=$dir/usr
  [ ! -e "$dir/complete" ] || return 0
  say "fetching Docker Engine from Debian testing"
  [ -e $keyring ] || apt_get debian-archive-keyring
  mkdir -p "$dir"/apt/{lists,archives}/partial
  apt_lists
  # shellcheck disable=SC2016 # apt expands the field.
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | tail -n 1)
  [ -n "$mirror" ] || not_run "the engine comes from Debian testing, but apt has no Debian mirror"
  echo "deb [signed-by=$keyring] $mirror testing main" >"$dir/apt/sources.list"
  (cd "$dir/apt" && "${apt[@]}" update && "${apt[@]}" download {docker.io,docker-cli,containerd,tini-static}/testing) ||
    not_run "cannot fetch Docker Engine from Debian testing"
  for package in "$dir"/apt/*.deb; do dpkg-deb -x "$package" "$dir"; done
  rm -r "$dir/apt"
  touch "$dir/complete"
}

# Creates a machine's network, and starts the engine there. ENGINE_CONFIG, if it is set, is the content
# of daemon.json.   usage: engine_power_on MACHINE DIRECTORY DOCKERD_ARGUMENT…
engine_power_on() {
  local dir=$2
  mkdir -p "$dir"/{etc,work}
  machine_network "$1"
  echo "${ENGINE_CONFIG:-"{}"}" >"$dir/daemon.json"
  # The engine writes to /etc/docker and /opt/containerd. tini reaps the shims.
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  PATH=$engine_programs/bin:$engine_programs/sbin:$PATH \
    nsenter "--net=/run/netns/$swarm_ns$1" unshare --mount-proc --pid --fork --kill-child sh -ec '
      mount -t tmpfs tmpfs /run
      mount -t tmpfs tmpfs /opt
      mount -t overlay -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/work" overlay /etc
      rm -f /etc/resolv.conf
      echo nameserver 10.9.1.100 >/etc/resolv.conf
      exec tini-static -- "$@"' "$dir" \
    dockerd --config-file "$dir/daemon.json" --data-root "$dir/data" --cgroup-parent "/$engine_cgroup-$1" \
    --exec-opt native.cgroupdriver=cgroupfs "${@:3}" </dev/null &
  engine_pids[$1]=$!
}

# Killing PID 1 of the namespace ends the engine and its containers.   usage: engine_power_off MACHINE
engine_power_off() {
  [ -n "${engine_pids[$1]:-}" ] || return 0
  local cgroup
  # The kernel removes a namespace's links later, which would be too late for the next start.
  ip -n "$swarm_ns$1" link del eth0
  kill -KILL "$(pgrep -P "${engine_pids[$1]}")"
  wait "${engine_pids[$1]}" 2>/dev/null || :
  unset "engine_pids[$1]"
  for cgroup in /sys/fs/cgroup/{,*/}"$engine_cgroup-$1"; do
    [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -delete
  done
  ip netns del "$swarm_ns$1"
}

# Starts the engine of DOCKER_HOST on a fourth machine, 10.9.1.4.
engine_start() {
  engine_power_on 4 "$swarm_dir/engine" --insecure-registry "$REGISTRY" \
    -H "$DOCKER_HOST" -H unix:///var/run/docker.sock >"$results/dockerd.log" 2>&1
  wait_for "Docker Engine; see $results/dockerd.log" "$engine_programs/bin/docker" version
  say "$("$engine_programs/sbin/dockerd" --version)"
}

engine_stop() { engine_power_off 4; }
