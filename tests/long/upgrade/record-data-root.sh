#!/usr/bin/env bash
# Records a small data root, the API's responses and a backup with a released binary, for
# tests/it/released_data.rs. Run it once per release; a recorded file never changes.
#   usage: sudo unshare --uts --mount tests/long/upgrade/record-data-root.sh BINARY
set -euo pipefail
binary=$(realpath "$1")
top=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/swarm.sh
. tests/long/lib/images.sh

need_root "$0"
for namespace in uts mnt; do
  [ "$(readlink /proc/self/ns/$namespace)" != "$(readlink /proc/$PPID/ns/$namespace)" ] ||
    die "this script sets the host name and mounts /srv: run it with 'unshare --uts --mount'"
done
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

# A stack with local data that no named volume holds: a relative bind, and a path that the image
# declares as a VOLUME. The bind's source has a fixed path, at which the test mounts its copy.
project=/srv/project
mount -t tmpfs none /srv
mkdir -p "$project/site" "$node/store"
echo "bind of $version" >"$project/site/index.html"
echo 'exec /busybox httpd -f -p 80 -h /store' >"$node/store/serve"
pack_image "$node/store" store:1 '{"Cmd": ["/busybox", "sh", "/serve"], "StopSignal": "SIGKILL", "Volumes": {"/store": {}}}' ""
on 1 image load -i "$node/store.tar"
cat >"$project/compose.yaml" <<'COMPOSE'
services:
  bind:
    image: site:1
    ports: ["8081:80"]
    volumes: ["./site:/pages", "/bin/busybox:/busybox:ro"]
  store:
    image: store:1
    ports: ["8082:80"]
    volumes: ["/bin/busybox:/busybox:ro"]
COMPOSE
on 1 stack deploy --resolve-image never -c "$project/compose.yaml" app
wait_for "the task with a VOLUME" on 1 exec app_store.1 /busybox sh -c "echo 'image volume of $version' >/store/index.html"
for port in 8081 8082; do
  wait_for "port $port" ip netns exec "${swarm_ns}1" curl -sf "http://127.0.0.1:$port/"
done
cp -a "$project" "$node/project"

printf hunter2 | on 1 secret create password -
SKEP_PASSPHRASE='correct horse' on 1 backup "tests/data/released/backup-$version.skep"

record() { api_of 1 "$1" | jq --arg path "$1" "{(\$path): ($2)}"; }
{
  record /swarm '{ID, CreatedAt, Spec, JoinTokens, TLSInfo, DefaultAddrPool}'
  record /nodes 'map({ID, CreatedAt, Spec})'
  record /services/web .
  record /services/app_bind .
  record /services/app_store .
  record /secrets/password .
  record /networks/back 'del(.Containers, .Peers)'
  record /volumes/pages 'del(.Mountpoint)'
  record /images/site:1/json '{Id, RepoTags, Config, RootFS}'
} | jq -s add >"$node/responses.json"

on 1 system shutdown
wait "${swarm_pids[1]}"
tar -C "$node" --sparse -czf "tests/data/released/data-root-$version.tar.gz" data project responses.json
# Only a running daemon can leave the swarm and clean up.
machine_start 1
