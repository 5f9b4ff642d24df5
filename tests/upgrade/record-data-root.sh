#!/usr/bin/env bash
# Records a small data root and the API's responses with a released binary, for
# tests/it/released_data.rs. Run it once per release; a recorded archive never changes.
#   usage: sudo unshare --uts tests/upgrade/record-data-root.sh BINARY
set -euo pipefail
binary=$(realpath "$1")
top=$(cd "$(dirname "$0")/../.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/swarm.sh
. tests/upgrade/lib.sh

need_root "$0"
[ "$(readlink /proc/self/ns/uts)" != "$(readlink /proc/$PPID/ns/uts)" ] ||
  die "this script sets the host name: run it with 'unshare --uts'"
hostname pi1
version=$("$binary" --version | cut -d' ' -f3)
swarm_start "$binary" 1
node=$swarm_dir/1

# The certificate expires soon, so the test covers the same case in every later year.
on 1 init --advertise-addr 127.0.0.1 --cert-expiry 1h --task-history-limit 3 >/dev/null
on 1 node update --label-add rack=a pi1
on 1 network create --subnet 10.77.0.0/24 --label tier=back back
on 1 volume create --label keep=yes pages
echo "written by $version" >"$(on 1 volume inspect --format '{{.Mountpoint}}' pages)/index.html"

# The image holds only a script and names no architecture. Tasks mount the host's busybox.
mkdir "$node/image"
echo 'exec /busybox httpd -f -p 80 -h /pages' >"$node/image/serve"
pack_image "$node/image" site:1 '{"Cmd": ["/busybox", "sh", "/serve"], "StopSignal": "SIGKILL"}' ""
on 1 image load -i "$node/image.tar"
on 1 service create -d --no-resolve-image --name web --network back -p 8080:80 --env A=1 \
  --constraint node.labels.rack==a --restart-delay 100ms --mount src=pages,dst=/pages \
  --mount type=bind,src=/bin/busybox,dst=/busybox,readonly site:1
on 1 service update -d --label-add updated=yes web
wait_for "the service" ip netns exec "${swarm_ns}1" curl -sf http://127.0.0.1:8080/

record() { api_of 1 "$1" | jq --arg path "$1" "{(\$path): ($2)}"; }
{
  record /swarm '{ID, CreatedAt, Spec, JoinTokens, TLSInfo, DefaultAddrPool}'
  record /nodes 'map({ID, CreatedAt, Spec})'
  record /services/web .
  record /networks/back 'del(.Containers, .Peers)'
  record /volumes/pages 'del(.Mountpoint)'
  record /images/site:1/json '{Id, RepoTags, Config, RootFS}'
} | jq -s add >"$node/responses.json"

on 1 system shutdown
wait "${swarm_pids[1]}"
tar -C "$node" --sparse -czf "tests/data/released/data-root-$version.tar.gz" data responses.json
# Only a running daemon can leave the swarm and clean up.
machine_start 1
