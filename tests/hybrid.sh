#!/usr/bin/env bash
# A swarm of two kinds of processors: a manager for x86_64 on this machine, and a worker for aarch64 in an
# emulated one. Both run tasks of one service: of skep/hello, which each packs of itself, and of an image that a
# registry has for both.
#   usage: sudo tests/hybrid.sh     after cross/build.sh x86_64 aarch64; HERE and THERE name other binaries
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/lib/nodes.sh"
. tests/lib/machine.sh

need_packages skopeo:skopeo docker-registry:docker-registry
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
here=${HERE:-$top/dist/skep-$version-x86_64} there=${THERE:-$top/dist/skep-$version-aarch64}
[ -x "$here" ] && [ -x "$there" ] || die "first run: cross/build.sh x86_64 aarch64"

work=$(mktemp -d "${TMPDIR:-/tmp}/skephybrid.XXXXXX")
qemu= registry= both=10.9.1.1:5000/both
failed() {
  sed 's/\r$//' "$work/console" | tail -n 60 >&2
  on 1 node ls >&2 || :
  on 1 service ls >&2 || :
  die "hybrid: $1"
}
cleanup() {
  [ -z "$qemu" ] || kill -9 "$qemu" 2>/dev/null || :
  [ -z "$registry" ] || kill "$registry" 2>/dev/null || :
  stop_nodes
  rm -rf "$work"
}

# image ARCH BUSYBOX: pushes it, and prints its line of the list for both.
image() {
  local platform=$1
  busybox_archive "$work/$1.tar" both:1 "$2" "$1"
  in_manager skopeo copy --quiet --dest-tls-verify=false --format v2s2 "docker-archive:$work/$1.tar" "docker://$both:$1"
  in_manager skopeo inspect --raw --tls-verify=false "docker://$both:$1" >"$work/$1.json"
  printf '{"mediaType":"%s","size":%d,"digest":"sha256:%s","platform":{"architecture":"%s","os":"linux"}}' \
    "$(jq -r .mediaType "$work/$1.json")" "$(stat -c %s "$work/$1.json")" "$(sha256sum "$work/$1.json" | cut -d' ' -f1)" "$platform"
}
in_manager() { nsenter "--net=/run/netns/${swarm_ns}1" -- "$@"; }

# until_runs SERVICE: one task runs on each node.
until_runs() {
  local until=$((SECONDS + 300))
  until [ "$(on 1 service ps "$1" --filter desired-state=running --format '{{.Node}} {{.CurrentState}}' | grep -c ' Running')" = 2 ]; do
    [ $SECONDS -lt $until ] || failed "$1 does not run on both: $(on 1 service ps --no-trunc "$1")"
    sleep 0.5
  done
}

# Commands that wait for the emulated worker can take minutes.
cli_timeout=
swarm_options=(--insecure-registry 10.9.1.1:5000)
start_nodes 1 "$here"
trap cleanup EXIT
swarm_init
{
  echo "token=$(on 1 join-token -q worker)"
  cat tests/release/joins.sh
} >"$work/joins"
prepare_arm "$work" "$there" "$work/joins"
ip -n "${swarm_ns}b" tuntap add tap0 mode tap
ip -n "${swarm_ns}b" link set tap0 master br0 up
nsenter "--net=/run/netns/${swarm_ns}b" -- "${emulated[@]}" \
  -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net &
qemu=$!

mkdir "$work/registry"
printf 'version: 0.1\nstorage: {filesystem: {rootdirectory: %s}}\nhttp: {addr: "10.9.1.1:5000"}\n' "$work/registry" >"$work/registry.yml"
nsenter "--net=/run/netns/${swarm_ns}1" -- docker-registry serve "$work/registry.yml" >"$work/registry.txt" 2>&1 &
registry=$!
until in_manager curl -sf http://10.9.1.1:5000/v2/ >/dev/null; do
  kill -0 "$registry" || failed "$(cat "$work/registry.txt")"
  sleep 0.1
done
list=application/vnd.docker.distribution.manifest.list.v2+json
printf '{"schemaVersion":2,"mediaType":"%s","manifests":[%s,%s]}' $list \
  "$(image amd64 /bin/busybox)" "$(image arm64 "$machine/root/bin/busybox")" >"$work/list.json"
in_manager curl -sSf -X PUT -H "Content-Type: $list" --data-binary "@$work/list.json" http://10.9.1.1:5000/v2/both/manifests/1

until [ "$(on 1 node ls --format '{{.Status}}' | grep -c Ready)" = 2 ]; do
  kill -0 "$qemu" 2>/dev/null || failed "the machine ended"
  [ $SECONDS -lt 600 ] || failed "the board does not join"
  sleep 0.5
done
on 1 node ls
on 1 service create --quiet --name hello --mode global --publish 80:80 skep/hello
until_runs hello
on 1 service create --quiet --name both --mode global --publish 81:81 $both:1 httpd -f -p 81 -h /bin
until_runs both
for port in 80 81; do
  for address in 10.9.1.1 10.9.1.9; do
    in_manager curl -sf --max-time 20 -o /dev/null "http://$address:$port/$([ $port = 80 ] || echo busybox)" || failed "no answer on $address:$port"
  done
done

# The manager already runs this release, and sends the worker the file for its architecture.
{ cat "$there" && echo; } >"$work/newer"
cross/package.sh "$here" LICENSE 9.0.0 x86_64 "$work/release"
cross/package.sh "$work/newer" LICENSE 9.0.0 aarch64 "$work/release"
tasks=$(on 1 service ps -q hello both)
on 1 upgrade --cluster "$work/release" | tee "$work/upgrade.txt" || failed "upgrade --cluster failed"
grep -q 'staging skep-9.0.0-aarch64' "$work/upgrade.txt" || failed "the worker was not upgraded"
[ "$(on 1 service ps -q hello both)" = "$tasks" ] || failed "the upgrade has replaced a task"
on 1 service ps hello
on 1 service ps both
echo "hybrid: passed: an x86_64 manager and an aarch64 worker, $((SECONDS / 60)) min $((SECONDS % 60)) s"
