#!/usr/bin/env bash
# Records the data roots of a manager and its standby's node, the API's responses, a cluster backup, a
# project backup and a volume archive with a released binary, for tests/it/released_data.rs. Then freezes
# them and the golden files in tests/data/released/SHA256SUMS. Run it once per release, before the next
# feature level has golden files. A recorded file never changes.
#   usage: sudo SKEP=BINARY tests/long/upgrade/record-data-root.sh
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh

version=$("${SKEP:?name the released binary}" --version | cut -d' ' -f3)
released=tests/data/released
[ ! -e "$released/data-root-$version.tar.gz" ] || die "release $version is already recorded"
need_registry
isolate "$@"
offset=$TMPDIR/clock-offset
set_days_ago() { echo $((-86400 * $1)) >"$offset"; }
set_days_ago 4
swarm_options=(--clock-offset "$offset")
start_nodes 2
node=$swarm_dir/1

# The certificates have expired by today, so the test covers the same case in every later year.
on 1 init --advertise-addr 10.9.1.1 --cert-expiry 90h --task-history-limit 3 >/dev/null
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

# A Compose project with a fixed address, a sidecar and a schedule. Its volume and bind get a standby.
# A bind from /run is not data, so busybox stays out of the copy.
cp /bin/busybox /run/busybox
mkdir "$project/notes"
cat >"$project/kept.yaml" <<'COMPOSE'
x-site: &site {image: "site:1", pull_policy: never, volumes: ["/run/busybox:/busybox:ro"]}
services:
  db:
    <<: *site
    restart: always
    ports: ["8083:80"]
    networks: {default: {ipv4_address: 10.78.0.9}}
    volumes: ["rows:/pages", "./notes:/pages/notes", "/run/busybox:/busybox:ro"]
  sidecar: {<<: *site, restart: always, network_mode: "service:db", command: /busybox sleep 1d}
  job: {<<: *site, command: /busybox true, x-skep: {schedule: "30 3 29 2 *", time_zone: Europe/Berlin}}
networks:
  default: {ipam: {config: [{subnet: 10.78.0.0/24}]}}
volumes:
  rows:
COMPOSE
on 1 compose -p kept -f "$project/kept.yaml" up -d

# A Compose project whose files the manager stores. `worker` is stopped, with a file in its writable
# layer and a log. The update of `app` is unfinished, because its new image fails and it has data.
shop() { on 1 compose --project-directory "$project/shop" -f "$project/shop/compose.yaml" "$@"; }

# usage: push_app VERSION SCRIPT
push_app() {
  mkdir "$node/app$1"
  echo "$2" >"$node/app$1/serve"
  pack_image "$node/app$1" app:latest '{"Cmd": ["/busybox", "sh", "/serve"], "StopSignal": "SIGKILL"}' ""
  registry_push "docker-archive:$node/app$1.tar" 127.0.0.1:5000/app ip netns exec "${swarm_ns}1"
}

mkdir "$project/shop"
echo "GREETING=log of $version" >"$project/shop/.env"
echo "token of $version" >"$project/shop/token.txt"
cat >"$project/shop/compose.yaml" <<'COMPOSE'
services:
  worker:
    image: site:1
    pull_policy: never
    restart: unless-stopped
    command: [/busybox, sh, -c, "echo $GREETING; exec /busybox sleep 1d"]
    secrets: [token]
    volumes: ["/run/busybox:/busybox:ro"]
  app:
    image: 127.0.0.1:5000/app
    ports: ["8084:80"]
    volumes: ["orders:/pages", "/run/busybox:/busybox:ro"]
secrets:
  token: {file: token.txt}
volumes:
  orders:
COMPOSE
registry_start "$TMPDIR/registry" 127.0.0.1:5000 ip netns exec "${swarm_ns}1"
push_app 1 'exec /busybox httpd -f -p 80 -h /pages'
shop up -d
shop exec -T worker /busybox sh -c "echo 'layer of $version' >/note"
shop exec -T app /busybox sh -c "echo 'orders of $version' >/pages/index.html"
shop stop worker

# A project that is down. Only its record names the image that it ran, because the tag moves next.
mkdir "$project/blog"
cat >"$project/blog/compose.yaml" <<'COMPOSE'
services:
  app:
    image: 127.0.0.1:5000/app
    ports: ["8085:80"]
    volumes: ["posts:/pages", "/run/busybox:/busybox:ro"]
volumes:
  posts:
COMPOSE
blog() { on 1 compose -f "$project/blog/compose.yaml" "$@"; }
blog up -d
blog exec -T app /busybox sh -c "echo 'posts of $version' >/pages/index.html"
blog down

push_app 2 'exit 3'
assert_refused "The new images stay" shop update --monitor 60
registry_stop "$TMPDIR/registry"

# A project with a volume, a bind, an env file outside its folder and an image that no registry has.
# It gets a project standby and a project backup.
mkdir -p "$project/wiki/uploads"
echo "upload of $version" >"$project/wiki/uploads/index.html"
echo "TITLE=wiki of $version" >"$project/wiki.env"
cat >"$project/wiki/compose.yaml" <<'COMPOSE'
services:
  web:
    image: site:1
    pull_policy: never
    restart: always
    env_file: ../wiki.env
    ports: ["8086:80"]
    volumes: ["articles:/pages", "./uploads:/pages/uploads", "/run/busybox:/busybox:ro"]
volumes:
  articles:
COMPOSE
wiki() { on 1 compose -f "$project/wiki/compose.yaml" "$@"; }
wiki up -d
wiki exec -T web /busybox sh -c "echo 'article of $version' >/pages/index.html"

# usage: write_revision PROJECT NUMBER PORT COMMAND
write_revision() {
  mkdir -p "$project/$1"
  echo "REVISION=revision $2 of $version" >"$project/$1/.env"
  cat >"$project/$1/compose.yaml" <<COMPOSE
name: $1
x-skep: {revision: $2}
services:
  app:
    image: site:1
    pull_policy: never
    restart: always
    command: $4
    environment: {REVISION: "\${REVISION}"}
    ports: ["$3:80"]
    volumes: ["sales:/pages", "/run/busybox:/busybox:ro"]
volumes:
  sales:
COMPOSE
}

# A revision is applied from the network namespace of its node.   usage: apply_revision PROJECT SECONDS
apply_revision() {
  (SKEP_HOST=unix://$node/exec/skep.sock exec_on 1 "$SKEP" compose update --from "$project/$1" --monitor "$2")
}

# `kiosk` runs its second revision. That of `till` is unfinished, because it fails and has data.
for entry in kiosk:8087 till:8088; do
  write_revision "${entry%:*}" 1 "${entry#*:}" '/busybox sh /serve'
  apply_revision "${entry%:*}" 1
  on 1 exec "${entry%:*}_app" /busybox sh -c "echo 'sales of $version' >/pages/index.html"
done
write_revision kiosk 2 8087 '/busybox sh /serve'
apply_revision kiosk 1
write_revision till 2 8088 '/busybox false'
assert_refused "unfinished" apply_revision till 60

on 2 join --token "$(on 1 join-token -q worker)" 10.9.1.1
swarm_ready 2
on 2 image load -i "$node/image.tar"

has_points() { [ "$(on 1 volume history -q kept_rows | wc -l)" = "$1" ]; }

# The restore points are a day apart, so that thinning keeps them all.
for day in 1 2 3; do
  set_days_ago $((4 - day))
  on 1 exec kept_db /busybox sh -c "cd /pages && rm -f only-* && echo day $day | tee index.html notes/index.html >only-$day"
  # A change of the interval starts a round.
  on 1 volume standby add --node pi2 --interval "$((100 + day))h" --max-pause 20s kept_rows
  wait_for "restore point $day" has_points $day
done
on 1 volume history -q kept_rows | sort >"$node/points"
on 1 volume export -o "$released/volume-$version.tar" kept_rows
wiki standby add --node pi2 --interval 100h
wiki backup "$node/project-backup"
tar -C "$node" -czf "$released/project-backup-$version.tar.gz" project-backup
cp -a "$project" "$node/project"

printf hunter2 | on 1 secret create password -
SKEP_PASSPHRASE='correct horse' on 1 backup "$released/backup-$version.skep"

record() { api_of 1 "$1" | jq --arg path "$1" "{(\$path): ($2)}"; }
{
  record /swarm '{ID, CreatedAt, Spec, JoinTokens, TLSInfo, DefaultAddrPool}'
  record /nodes 'map({ID, CreatedAt, Spec})'
  record /services/web .
  record /services/app_bind .
  record /services/app_store .
  for name in db sidecar job; do record "/services/kept_$name" '{ID, Spec, Endpoint}'; done
  for name in worker app; do record "/services/shop_$name" '{ID, Spec}'; done
  record "/containers/$(shop ps --all --quiet worker)/json" '{Id, Name, State: (.State | {Status, ExitCode})}'
  record /services/wiki_web '{ID, Spec}'
  record '/skep/project?name=wiki' '{Folders: (.Folders | map({Path, Checksum})), Standby: (.Standby | {IsWanted, IDs, Covered})}'
  for name in kiosk till; do
    record "/services/${name}_app" '{ID, Spec}'
    record "/skep/project?name=$name" '{Revisions}'
  done
  record /secrets/password .
  record /networks/back 'del(.Containers, .Peers)'
  record /volumes/pages 'del(.Mountpoint)'
  record /images/site:1/json '{Id, RepoTags, Config, RootFS}'
} | jq -s add >"$node/responses.json"

for n in 2 1; do
  on $n system shutdown
  wait "${swarm_pids[n]}"
done
tar -C "$node" --sparse -czf "$released/data-root-$version.tar.gz" data project responses.json points
tar -C "$swarm_dir/2" --sparse -czf "$released/standby-root-$version.tar.gz" data
# skep writes the backup and the archive for their owner only, and the layout tests read every file.
chmod 644 "$released"/*
sha256sum tests/data/wire/* "$released"/*-* >"$released/SHA256SUMS"
umount --lazy /srv
