#!/usr/bin/env bash
# Deploys tests/long/stack/compose.yaml on one manager and two workers: nginx, an application, Redis and
# PostgreSQL, all from a registry with a password. Then rotates the secret, cuts all power, reboots
# without the registry, deploys loaded builds, moves the database, and removes the stack. Finally
# Docker's client deploys it, a fourth machine restores the lost manager, and the client removes it.
#   usage: sudo tests/long/stack/run.sh          SKEP names a binary.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

need_packages nginx:nginx-light redis-server:redis-server docker-registry:docker-registry \
  htpasswd:apache2-utils skopeo:skopeo
need_docker_client
compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || apt_get postgresql
version=$(find /usr/lib/postgresql -path '*/bin/postgres' | cut -d/ -f5 | sort -n | tail -n 1)
postgres=/usr/lib/postgresql/$version
need_skep debug
isolate "$@"

export REGISTRY=10.9.1.100:5000
registry_password=registry-$RANDOM$RANDOM
registry_pid=
manager=1
visits=0
app_config='{"User": "999", "StopSignal": "SIGKILL", "Cmd": ["httpd", "-f", "-p", "8000", "-h", "/www"]}'

docker() { "$DOCKER_CLIENT" -H "unix://$swarm_dir/$manager/exec/skep.sock" "$@"; }

print_diagnostics() {
  on $manager stack ps --no-trunc shop
  on $manager stack logs --tail 10 shop
}

start_registry() {
  htpasswd -Bbn deployer "$registry_password" >"$swarm_dir/htpasswd"
  jq -n --arg dir "$swarm_dir" --arg addr "$REGISTRY" '{version: "0.1", http: {$addr},
    storage: {filesystem: {rootdirectory: "\($dir)/registry"}},
    auth: {htpasswd: {realm: "test", path: "\($dir)/htpasswd"}}}' >"$swarm_dir/registry.yml"
  nsenter "--net=/run/netns/${swarm_ns}b" docker-registry serve "$swarm_dir/registry.yml" \
    >>"$swarm_dir/registry.log" 2>&1 &
  registry_pid=$!
  wait_for "the registry" on_switch curl -s "http://$REGISTRY/v2/"
}

stop_registry() {
  [ -n "$registry_pid" ] || return 0
  kill "$registry_pid"
  wait "$registry_pid" || :
  registry_pid=
}

# Prints a new image's root directory.   usage: image_root NAME PROGRAM…
image_root() {
  local root=$swarm_dir/images/$1
  mkdir -p "$root"/{etc,data}
  install_programs "$root" "${@:2}"
  printf 'root:x:0:0::/:/bin/sh\napp:x:999:999::/data:/bin/sh\n' >"$root/etc/passwd"
  printf 'root:x:0:\napp:x:999:\n' >"$root/etc/group"
  chown 999:999 "$root/data"
  echo "$root"
}

# usage: push ROOT CONFIG_JSON
push() {
  local config
  config=$(jq --arg path "PATH=/bin:/usr/bin:/usr/sbin:$postgres/bin" '.Env += [$path]' <<<"$2")
  pack_image "$1" "${1##*/}:1" "$config" "$(api_of 1 /version | jq -r .Arch)"
  on_switch skopeo copy --quiet --insecure-policy --dest-tls-verify=false \
    --dest-creds "deployer:$registry_password" "docker-archive:$1.tar" "docker://$REGISTRY/${1##*/}:1"
}

push_images() {
  local root
  root=$(image_root nginx /usr/sbin/nginx)
  mkdir -p "$root/var/lib/nginx"
  push "$root" '{"Cmd": ["nginx"], "StopSignal": "SIGQUIT"}'
  push "$(image_root redis /usr/bin/redis-server)" '{"Volumes": {"/data": {}, "/forgotten": {}}}'

  root=$(image_root app "$postgres/bin/psql" /usr/bin/redis-cli)
  install -D -m 755 /dev/stdin "$root/www/cgi-bin/visit" <<'SCRIPT'
#!/bin/sh
export PGPASSWORD="$(cat /run/secrets/db_password)" PGCONNECT_TIMEOUT=2
if [ "$(redis-cli -h redis ping)" = PONG ] &&
  rows=$(psql -h db -U app -d postgres -qAt -c 'INSERT INTO visits DEFAULT VALUES; SELECT count(*) FROM visits'); then
  printf 'Content-Type: text/plain\r\n\r\n%s %s\n' "$rows" "$(redis-cli -h redis incr visits)"
else
  printf 'Status: 503 No database\r\n\r\n'
fi
SCRIPT
  push "$root" "$app_config"

  root=$(image_root postgres "$postgres"/bin/{postgres,initdb,pg_isready} "$postgres"/lib/{plpgsql,dict_snowball}.so)
  mkdir -p "$root"/usr/share/{postgresql,zoneinfo}
  cp -rL "/usr/share/postgresql/$version" "$root/usr/share/postgresql"
  # Unlike the official image, this one applies a changed password at every start.
  cat >"$root/server" <<'SCRIPT'
set -e
if [ ! -e "$PGDATA" ]; then
  initdb --no-locale --auth trust
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
  echo 'CREATE TABLE visits (at timestamp DEFAULT now())' | postgres --single postgres
fi
echo "ALTER USER app PASSWORD '$(cat "$POSTGRES_PASSWORD_FILE")'" | postgres --single postgres >/dev/null
exec postgres -c listen_addresses='*' -c unix_socket_directories= -c shared_buffers=16MB
SCRIPT
  push "$root" '{"User": "999", "StopSignal": "SIGINT", "Env": ["PGDATA=/data/pg"], "Cmd": ["sh", "/server"]}'
}

# Through each node's port, the application must count on from the previous visit.
check_visits() {
  local n counts
  for n in "${nodes[@]}"; do
    counts=$(on_switch curl -sf -m 10 --retry 60 --retry-delay 1 --retry-all-errors "http://10.9.1.$n/") ||
      die "the application does not respond on pi$n"
    visits=$((visits + 1))
    [ "$counts" = "$visits $visits" ] || die "expected $visits visits in PostgreSQL and Redis, found: $counts"
  done
}

running_tasks() {
  on 1 service ps -q -f desired-state=running "${@/#/shop_}" | sort
}

runs_all() { [ "$(on $manager stack services --format '{{.Replicas}}' shop | xargs)" = "3/3 1/1 1/1 1/1" ]; }

runs_locally() { [[ $(on "$1" node ps --local --format '{{.Name}} {{.CurrentState}}') =~ shop_app\.[0-9]\ Running ]]; }

# Succeeds if a persistent file of a node, or a daemon's log, contains the text.
is_on_disk() { grep -rqsF -D skip -e "$1" "$swarm_dir"/[123]/{data,log}; }

is_removed() {
  local n
  [ -z "$(for n in service secret config; do on $manager $n ls -q; done; on $manager network ls -q -f name=shop)" ] || return 1
  for n in "${nodes[@]}"; do [ -z "$(runc --root "$swarm_dir/$n/exec/runc" list -q)" ] || return 1; done
}

deploy() { on 1 stack deploy --with-registry-auth --detach=false shop; }

# Loads the application on the manager as shop-app:latest, with this name in its environment.
load_build() {
  local root=$swarm_dir/images/app
  rm -r "$root.parts"
  pack_image "$root" shop-app:latest "$(jq --arg build "BUILD=$1" --arg path "PATH=/bin:/usr/bin:$postgres/bin" \
    '.Env = [$build, $path]' <<<"$app_config")" "$(api_of 1 /version | jq -r .Arch)"
  on 1 image load <"$root.tar"
}

runs_build() {
  local slot
  for slot in 1 2 3; do
    # shellcheck disable=SC2016 # The container's shell expands the variable.
    [ "$(on 1 exec "shop_app.$slot" sh -c 'echo "$BUILD"')" = "$1" ] || return 1
  done
}

database_node() { on 1 service ps -f desired-state=running --format '{{.Node}}' shop_db; }

redis_waits() { on $manager service ps --no-trunc --format '{{.Error}}' shop_redis | grep 'is on pi1, which is down'; }

worker_pids() {
  local n
  for n in 2 3; do runc --root "$swarm_dir/$n/exec/runc" list --format json | jq '.[] | select(.status == "running").pid'; done | sort
}

swarm_options=(--insecure-registry "$REGISTRY")
start_nodes 4
nodes=(1 2 3)
export DOCKER_CONFIG=$swarm_dir/docker
ip -n "${swarm_ns}b" addr add "${REGISTRY%:*}/24" dev br0
ip -n "${swarm_ns}b" link set lo up
swarm_init worker worker
start_registry
push_images
cp -r tests/long/stack "$swarm_dir/project"
cd "$swarm_dir/project"
first_password=first-$RANDOM$RANDOM second_password=second-$RANDOM$RANDOM

say "== deploy"
echo "$first_password" >db_password.txt
on 1 login -u deployer --password-stdin "$REGISTRY" <<<"$registry_password"
[[ $(on 1 stack deploy --with-registry-auth --dry-run shop 2>&1) = *"shop_redis keeps "*"the image's /forgotten"* ]] ||
  die "the dry run does not list the image's unmounted volume"
deploy
check_visits

say "== deploy the same file"
before=$(api_of 1 /services; running_tasks app db nginx redis)
deploy
[ "$before" = "$(api_of 1 /services; running_tasks app db nginx redis)" ] || die "an unchanged file changed the stack"

say "== inspect and restart the database from the manager"
db=$(on 1 ps -q -f name=shop_db -f health=healthy)
[[ $(on 1 inspect -f '{{(index .State.Health.Log 0).Output}}' "$db") = *"accepting connections"* ]] ||
  die "the health log lacks the output of pg_isready"
[[ $(on 1 top "$db") = *"postgres: checkpointer"* ]] || die "top does not show the server's processes"
[[ $(on 1 stats --no-stream --format '{{.MemUsage}}' "$db") =~ ^[0-9.]+MiB ]] || die "stats shows no memory"
[ "$(on 1 cp "$db:/data/pg/PG_VERSION" - | tar -xO)" = "$version" ] || die "cp does not read the volume"
on 1 restart "$db"
[[ $(on 1 logs "$db" 2>&1) = *"database system is shut down"* ]] || die "the database did not stop cleanly"
check_visits
[ "$(on 1 events --since 1 --until 0s -f "container=$db" -f event=die --format '{{.Action}}')" = die ] ||
  die "the restart has no event"

say "== rotate the secret"
users=$(running_tasks app db) others=$(running_tasks nginx redis)
echo "$second_password" >db_password.txt
deploy
[ -z "$(comm -12 - <(running_tasks app db) <<<"$users")" ] || die "a task still has the old secret"
[ "$others" = "$(running_tasks nginx redis)" ] || die "a service without the secret was restarted"
[ "$(on 1 exec shop_app.1 cat /run/secrets/db_password)" = "$second_password" ] || die "the secret is not the new one"
check_visits

say "== cut all power, and boot the workers first, without the registry"
stop_registry
for n in "${nodes[@]}"; do power_off "$n"; done
is_on_disk shop_db_password || die "the search finds nothing, not even the secret's name"
for text in "$first_password" "$second_password" "$registry_password"; do
  ! is_on_disk "$text" || die "${text%-*} password is on a disk in plain text"
done
for n in 3 2; do
  power_on "$n"
  wait_for "pi$n to start the application without a manager" runs_locally "$n"
done
power_on 1
swarm_ready ${#nodes[@]}
wait_for "all services" runs_all
check_visits

say "== deploy builds that only the manager has loaded, and roll back"
sed -i.registry 's|image: .*/app:1|image: shop-app|' compose.yaml
for build in first second; do
  load_build $build
  deploy
  runs_build $build || die "the $build build does not run"
  check_visits
done
before=$(running_tasks app db nginx redis)
deploy
[ "$before" = "$(running_tasks app db nginx redis)" ] || die "an unchanged build replaced tasks"
on 1 service rollback -q shop_app
runs_build first || die "the rollback did not return to the first build"
load_build third
docker service update -q --image shop-app shop_app
runs_build third || die "Docker's client did not deploy the third build"
mv compose.yaml.registry compose.yaml

say "== move the database, and drain its new node"
[ "$(database_node)" = pi2 ] || on 1 volume move shop_pgdata pi2
check_visits
on 1 node update --availability drain --move-volumes --move-to pi3 pi2
[ "$(database_node)" = pi3 ] || die "the database did not move to pi3"
on 1 node update --availability active pi2
check_visits
[ "$(on 1 volume export shop_pgdata | tar -xO --wildcards '*pg/PG_VERSION')" = "$version" ] || die "the export lacks the database"
on 1 volume export shop_pgdata | on 1 volume import --node pi2 copy
cmp "$swarm_dir"/{2/data/volumes/copy,3/data/volumes/shop_pgdata}/_data/pg/postgresql.conf

say "== remove"
on 1 stack rm --detach=false shop
wait_for "the removal" is_removed

say "== deploy and remove with Docker's client; the data is still there"
start_registry
docker stack deploy --with-registry-auth -c compose.yaml shop
wait_for "all services" runs_all
docker stack ps shop
# Docker's client does not claim the relative bind, which all nodes of this test happen to share.
check_visits

say "== lose the manager, and restore its backup on a blank machine"
stop_registry
export SKEP_PASSPHRASE=passphrase-$RANDOM
on 1 backup cluster.skep
before=$(worker_pids)
power_off 1
manager=4 nodes=(2 3 4)
on 4 restore --advertise-addr 10.9.1.4 cluster.skep
# The lost manager had the bind and the image volume of Redis, which waits until the user releases them.
wait_for "Redis to wait for its volume" redis_waits
on 4 volume release --force shop_redis_forgotten_1
on 4 volume release --force --to pi4 "$swarm_dir/project/redis-data"
wait_for "all services" runs_all
[ -z "$(comm -23 - <(worker_pids) <<<"$before")" ] || die "the restore restarted a container of a worker"
check_visits
docker stack rm shop
wait_for "the removal" is_removed
say "passed: $visits visits, none lost"
