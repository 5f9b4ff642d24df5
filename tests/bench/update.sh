#!/usr/bin/env bash
# Measures the downtime that a client sees during a stop-first update of one replica with a volume,
# with a fast pull and with a slow one. Each update alternates with a stop and start of the same
# bundle by plain runc. Fails if the median downtime exceeds runc's by more than 300 ms.
#   usage: sudo tests/bench/update.sh [FAST_ROUNDS [SLOW_ROUNDS]]     (default 15 and 3)
# PULL_SECONDS (default 60) is the duration of a slow pull. SKEP=path skips the release build.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"

BUDGET_MS=300
LAYER_KIB=6000
REGISTRY=127.0.0.1:5000
MANIFEST_TYPE=application/vnd.oci.image.manifest.v1+json
pull_seconds=${PULL_SECONDS:-60}

need_packages nginx:nginx-light python3:python3-minimal
if [ -z "${SKEP:-}" ]; then
  need_rust
  SKEP=$(release_binary)
fi

clean_up() {
  local status=$? id
  set +e
  for id in $(runc --root "$peer/state" list -q); do runc --root "$peer/state" delete -f "$id"; done
  [ -z "${probe_pid:-}" ] || kill "$probe_pid" 2>/dev/null
  [ ! -e "$registry/pid" ] || kill "$(cat "$registry/pid")"
  find /sys/fs/cgroup -depth -type d -name "$node_ns" -exec rmdir {} +
  stop_nodes
  exit $status
}

# The registry is a directory that nginx serves. The repository `slow` has a rate limit.
start_registry() {
  mkdir -p "$registry"/v2/{fast,slow}/{blobs,manifests}
  cat >"$registry/nginx.conf" <<CONFIG
user root;
pid $registry/pid;
events {}
http {
  access_log off;
  server {
    listen $REGISTRY;
    root $registry;
    location = /v2/ { return 200; }
    location ~ /manifests/ { types {} default_type $MANIFEST_TYPE; }
    location /v2/slow/blobs/ { limit_rate $((LAYER_KIB / pull_seconds))k; }
  }
}
CONFIG
  in_netns 1 nginx -e "$registry/log" -c "$registry/nginx.conf"
}

digest() { echo "sha256:$(sha256sum <"$1" | cut -d' ' -f1)"; }

# Stores a blob and prints its descriptor.   usage: push_blob REPOSITORY FILE MEDIA_TYPE
push_blob() {
  cp "$2" "$registry/v2/$1/blobs/$(digest "$2")"
  jq -n --arg mediaType "$3" --arg digest "$(digest "$2")" --argjson size "$(stat -c %s "$2")" \
    '{$mediaType, $digest, $size}'
}

# Publishes a web server that serves its version. No two versions share a layer.
#   usage: push_image REPOSITORY VERSION
push_image() {
  local build=$node_dir/build manifests=$registry/v2/$1/manifests
  install -D /bin/busybox "$build/root/bin/busybox"
  echo "$2" >"$build/root/version"
  head -c $((LAYER_KIB * 1024 - $(stat -c %s /bin/busybox))) /dev/urandom >"$build/root/padding"
  tar -C "$build/root" -cf "$build/layer" .
  jq -n --arg architecture "$(api_of 1 /version | jq -r .Arch)" --arg layer "$(digest "$build/layer")" \
    '{os: "linux", $architecture, rootfs: {type: "layers", diff_ids: [$layer]}, config: {Cmd:
      ["/bin/busybox", "sh", "-c", "trap exit TERM; /bin/busybox httpd -f -p 80 -h / & wait"]}}' >"$build/config"
  jq -n --arg mediaType "$MANIFEST_TYPE" \
    --argjson config "$(push_blob "$1" "$build/config" application/vnd.oci.image.config.v1+json)" \
    --argjson layer "$(push_blob "$1" "$build/layer" application/vnd.oci.image.layer.v1.tar)" \
    '{schemaVersion: 2, $mediaType, $config, layers: [$layer]}' >"$manifests/$2"
  cp "$manifests/$2" "$manifests/$(digest "$manifests/$2")"
}

# Runs a command while a client polls a port, and appends the longest outage to a file.
#   usage: measure FILE PORT VERSION COMMAND…
measure() {
  local line output
  exec {output}< <(exec nsenter "--net=/run/netns/$node_ns" python3 tests/bench/update/probe.py "$2" "$3")
  probe_pid=$!
  read -r -u "$output" line || die "port $2 does not respond"
  "${@:4}"
  read -r -u "$output" line || die "port $2 does not serve version $3"
  probe_pid=
  exec {output}<&-
  echo "$line" >>"$1"
}

# The peer is the service's own bundle, in the node's network namespace and without skep's mounts.
create_peer() {
  local bundle
  bundle=$(find "$node_dir" -name config.json -path '*tasks*' | head -n 1)
  cp -a "$(jq -r .root.path "$bundle")" "$peer/rootfs"
  jq --arg netns "/run/netns/$node_ns" '.root.path = "rootfs" | del(.linux.sysctl)
    | .linux.namespaces |= map(if .type == "network" then {type, path: $netns} else . end)
    | .mounts |= map(select(.type != "bind"))' "$bundle" >"$peer/template.json"
}

prepare_peer() {
  mkdir "$peer/$1"
  jq --arg root "$peer/rootfs" --arg cgroup "/$node_ns/$1" \
    '.root.path = $root | .linux.cgroupsPath = $cgroup' "$peer/template.json" >"$peer/$1/config.json"
}

# With --keep, runc exits with the container, and the clean-up is not part of the outage.
start_peer() {
  runc --root "$peer/state" run --keep --bundle "$peer/$1" "peer$1" </dev/null >/dev/null &
  peer_pid=$!
}

restart_peer() {
  kill -TERM "$peer_pid"
  wait "$peer_pid" || :
  echo "$1" >"$peer/rootfs/version"
  start_peer "$1"
}

# usage: run_rounds REPOSITORY COUNT
run_rounds() {
  local ours=$node_dir/$1.skep theirs=$node_dir/$1.runc round start our50 our99 their50 their99
  for ((round = 0; round < $2; round++)); do
    version=$((version + 1))
    push_image "$1" "$version"
    prepare_peer "$version"
    sync -f "$node_dir"
    measure "$theirs" 80 "$version" restart_peer "$version"
    runc --root "$peer/state" delete "peer$((version - 1))"
    start=$SECONDS
    measure "$ours" 8080 "$version" timeout 300 "$SKEP" service update -q --image "$REGISTRY/$1:$version" web >/dev/null
    [ "$1" = fast ] || [ $((SECONDS - start)) -ge $((pull_seconds * 9 / 10)) ] || die "the pull was not throttled"
  done
  [ "$2" != 0 ] || return 0
  read -r our50 our99 < <(percentiles <"$ours")
  read -r their50 their99 < <(percentiles <"$theirs")
  echo "$1 pull, $2 rounds (milliseconds without a response)"
  echo "  service update        p50 $our50   p99 $our99"
  echo "  runc stop and start   p50 $their50   p99 $their99"
  awk -v ours="$our50" -v theirs="$their50" -v budget="$BUDGET_MS" 'BEGIN {
    printf "  difference            p50 %.1f (budget %d)\n", ours - theirs, budget
    exit ours - theirs > budget }' || over_budget+=" $1"
}

start_single_node "$SKEP"
registry=$node_dir/registry peer=$node_dir/peer version=0 over_budget=
mkdir -p "$peer/state"
trap clean_up EXIT
"$SKEP" init --advertise-addr 127.0.0.1 >/dev/null
start_registry
push_image fast 0
timeout 60 "$SKEP" service create -q --name web -p 8080:80 --mount src=data,dst=/data --update-monitor 1s \
  "$REGISTRY/fast:0" >/dev/null
create_peer
prepare_peer 0
start_peer 0

run_rounds fast "${1:-15}"
run_rounds slow "${2:-3}"
[ -z "$over_budget" ] || die "over budget:$over_budget"
