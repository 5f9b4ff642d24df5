#!/usr/bin/env bash
# Upgrades a cluster from the previous release to this tree and rolls it back, node by node and under
# load, with `skep upgrade`. No container may restart, no request may fail, no object may change.
# With an older release, that upgrade must be refused as harmlessly, and the direct upgrade must work.
#   usage: sudo tests/long/upgrade/run.sh [COMMIT[=BINARY]]…
# BINARY replaces a debug build of its commit, and the variable SKEP replaces one of this tree.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

# Releases 0.10.0 and 0.9.0.
[ $# -gt 0 ] || set -- 8d3888f2 cd6e2b3c

need_packages git:git strip:binutils nginx:nginx-light
need_skep debug

# Builds the tree in a directory and prints the path of its binary.
build() {
  (cd "$1" && cargo build --quiet --locked --bin skep --target-dir target --message-format json-render-diagnostics) |
    jq -r '.executable // empty'
}

build_release() {
  need_rust
  git cat-file -e "$1" || die "this clone lacks commit $1: run 'git fetch --unshallow'"
  mkdir -p "target/released/$1"
  git archive "$1" | tar -x -C "target/released/$1"
  build "target/released/$1"
}

releases=()
for release; do
  [[ $release == *=* ]] || release+="=$(build_release "$release")"
  releases+=("$release")
done
isolate "${releases[@]}"

NEW=$SKEP
new_level=$("$NEW" --feature-level)
oldest_level=$(grep -oP 'const OLDEST_LEVEL: u32 = \K[0-9]+' src/base/encoding/mod.rs)

# Each node has its own installed binary. `skep upgrade` restarts a daemon that logs to its exec
# root, as one started by `skep init` does.
run_daemon() {
  local dir=$swarm_dir/$1
  mkdir "$dir/exec"
  install "$swarm_binary" "$dir/skep"
  ln -sf exec/daemon.log "$dir/log"
  exec_on "$1" "$dir/skep" "${@:2}" >>"$dir/exec/daemon.log" 2>&1
}

on() { SKEP_HOST=unix://$swarm_dir/$1/exec/skep.sock timeout 300 "$swarm_dir/$1/skep" "${@:2}"; }

load_nginx_image() {
  local root=$swarm_dir/nginx file
  rm -rf "$root"*
  mkdir -p "$root"/{etc/nginx,run,var/lib/nginx,var/log/nginx,pages}
  for file in /bin/busybox /usr/sbin/nginx $(ldd /usr/sbin/nginx | grep -o '/[^ ]*'); do
    install -D "$file" "$root$file"
  done
  echo 'nobody:x:65534:65534::/:/bin/false' >"$root/etc/passwd"
  echo 'nogroup:x:65534:' >"$root/etc/group"
  cat >"$root/etc/nginx/nginx.conf" <<'CONFIG'
daemon off;
events {}
http {
  access_log off;
  # with_open_connection sends its request only after an upgrade of all nodes.
  client_header_timeout 5m;
  server { listen 80; root /pages; }
}
CONFIG
  sed 's|root /pages;|location / { proxy_pass http://web; }|' "$root/etc/nginx/nginx.conf" >"$root/front.conf"
  pack_image "$root" nginx:local '{"Cmd": ["/usr/sbin/nginx"]}' "$(api_of 1 /version | jq -r .Arch)"
  load_image "$root.tar"
}

create() { on "$1" service create -d --no-resolve-image "${@:2}"; }

is_running() { [ "$(on 1 service ps "$1" --format '{{.CurrentState}}' | grep -c '^Running')" = "$2" ]; }

# Port 8080 leads through the ingress mesh to `front`, and from there over a network to `web`,
# which serves a page from a volume. `db` has one replica and a volume of its own.
deploy() {
  local n
  load_nginx_image
  on 1 network create back
  for n in "${nodes[@]}"; do
    on "$n" volume create --label "node=$n" pages
    echo intact >"$(on "$n" volume inspect --format '{{.Mountpoint}}' pages)/index.html"
  done
  create 1 --name web --mode global --network back --mount src=pages,dst=/pages nginx:local
  wait_for web is_running web ${#nodes[@]}
  create 1 --name front --replicas 2 --network back -p 8080:80 nginx:local /usr/sbin/nginx -c /front.conf
  wait_for front is_running front 2
  create 1 --name db --network back --mount src=data,dst=/data nginx:local
  wait_for db is_running db 1
  ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
  for n in "${nodes[@]}"; do wait_for "port 8080 of pi$n" request "10.9.1.$n:8080"; done
}

request() { on_switch curl -sSf -m 20 --noproxy '*' -H 'Connection: close' "http://$1"; }

# Prints one line per request until the file `stop` exists, for 30 minutes at most. curl itself
# prints an HTTP error, which is its status 22.
generate_load() {
  local deadline=$((SECONDS + 1800))
  while [ -d "$swarm_dir" ] && [ ! -e "$swarm_dir/stop" ] && [ $SECONDS -lt $deadline ]; do
    request "10.9.1.$1:8080/?[1-20]" 2>&1 || [ $? = 22 ] || echo "a request to pi$1 failed"
    sleep 0.02
  done
}

# Copies the services or tasks of a node's response. Up to 0.10.0, a response omitted link-local access and
# the gateway as a port's source, because they were the defaults.   usage: with_former_defaults NODE
with_former_defaults() {
  if [ "$("$swarm_dir/$1/skep" --feature-level 2>/dev/null)" = "$new_level" ]; then
    cat
    return
  fi
  jq 'walk(if type != "object" then . elif .ContainerSpec then .ContainerSpec.AllowLinkLocal = true
    elif .PublishMode == "ingress" then .Source = "gateway" else . end)'
}

# Prints everything that an upgrade must not change, from every node that holds it.
state() {
  local n pid
  for n in "${managers[@]}"; do
    api_of "$n" /swarm | jq -S '{ID, Spec, JoinTokens, TLSInfo}'
    api_of "$n" /nodes | jq -S 'map({ID, Spec})'
    api_of "$n" /networks/back | jq -S 'del(.Containers)'
    api_of "$n" /services/web | with_former_defaults "$n" | jq -S .
    api_of "$n" /services/front | with_former_defaults "$n" | jq -S .
    api_of "$n" /services/db | with_former_defaults "$n" | jq -S .
    application_tasks "$n" | with_former_defaults "$n" |
      jq -S '{ID, Spec, NodeID, DesiredState, NetworksAttachments, State: .Status.State}'
  done
  for n in "${nodes[@]}"; do
    api_of "$n" /volumes | jq -S .
    api_of "$n" /images/nginx:local/json | jq -S .
  done
  # The process id and start time of each container.
  for pid in $(application_tasks 1 | jq .Status.ContainerStatus.PID); do cut -d' ' -f1,22 "/proc/$pid/stat"; done
}

application_tasks() { api_of "$1" /tasks | jq '.[] | select(.Spec.Networks)'; }

assert_undisturbed() {
  local failures
  state >"$swarm_dir/state.now"
  diff -u "$swarm_dir/state" "$swarm_dir/state.now" || die "objects or containers changed"
  failures=$(grep -vx intact "$swarm_dir"/responses.*) || return 0
  die "requests failed: $failures"
}

prints() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }

assert_volume_claimed() {
  local node
  node=$(on 1 service ps db -f desired-state=running --format '{{.Node}}')
  wait_for "db's claim on $node" prints "data $node db" \
    on 1 volume ls --cluster -f claimed=true --format '{{.Name}} {{.Node}} {{.Services}}'
}

replace_binary() {
  local dir=$swarm_dir/$1
  (exec_on "$1" "$dir/skep" upgrade --data-root "$dir/data" "$2")
}

# Runs a command while a task on a node has an open connection to `db`, and then uses that connection.
#   usage: with_open_connection NODE COMMAND…
with_open_connection() {
  local pid address input response
  pid=$(api_of 1 "/tasks/$(on 1 service ps -q --no-trunc -f "node=pi$1" web)" | jq .Status.ContainerStatus.PID)
  address=$(api_of 1 /services/db | jq -r '.Endpoint.VirtualIPs[-1].Addr')
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  coproc nsenter -t "$pid" -n timeout 300 bash -c \
    'exec 3<>"/dev/tcp/$0/80"; echo open; read -r; printf "GET / HTTP/1.0\r\n\r\n" >&3; head -n 1 <&3; read -r' "${address%/*}"
  input=${COPROC[1]}
  read -ru "${COPROC[0]}" response
  "${@:2}"
  echo >&"$input"
  read -rt 20 -u "${COPROC[0]}" response || :
  [[ $response == HTTP/1.1* ]] || die "a connection between tasks did not survive on pi$1"
  echo >&"$input"
  wait "$!" || :
}

# Installs a binary on nodes, one at a time, and uses the mixed cluster after each.
switch_to() {
  local binary=$1 n manager
  for n in "${@:2}"; do
    with_open_connection "$n" replace_binary "$n" "$binary"
    cmp "$binary" "/proc/$(daemon_pid "$n")/exe" || die "pi$n runs another binary"
    [ -z "$unlock_key" ] || [ "$n" = "$worker" ] || on "$n" unlock <<<"$unlock_key" >/dev/null
    swarm_ready ${#nodes[@]}
    for manager in "${managers[@]}"; do
      create "$manager" --name "probe$manager" --constraint "node.hostname==pi$n" --stop-signal KILL \
        nginx:local /bin/busybox sh -c 'echo started; exec /bin/busybox sleep 1000' >/dev/null
      wait_for "a task on pi$n" is_running "probe$manager" 1
      wait_for "logs from pi$n" prints started on "$manager" service logs "probe$manager"
      on "$manager" exec "probe$manager.1" /bin/busybox true
      on "$manager" service rm "probe$manager" >/dev/null
    done
    assert_undisturbed
  done
}

snapshots() { find "$swarm_dir/1/data/raft" -name '*snap*' -exec cksum {} +; }

# Grows the log until the managers compact it, so that the other release has to read a snapshot.
force_snapshot() {
  local before padding round
  before=$(snapshots) padding=$(printf '%0100000d' 0)
  for round in $(seq 100); do
    create 1 --name padding --replicas 0 --label "a=$padding" --label "b=$padding" nginx:local >/dev/null
    on 1 service rm padding >/dev/null
    [ "$(snapshots)" = "$before" ] || return 0
  done
  die "no snapshot after $round large services"
}

# Starts with all nodes at the released commit and ends with all upgraded and finalized.
finalize_upgrade() {
  local last=${managers[-1]}
  if [ "$old_level" = "$new_level" ]; then
    say "both binaries have feature level $new_level, so there is no upgrade to finalize"
    switch_to "$NEW" "${nodes[@]}"
    return
  fi
  switch_to "$NEW" "${managers[@]:0:${#managers[@]}-1}"
  assert_refused "skep on manager pi$last" on 1 upgrade --finalize
  switch_to "$NEW" "$last"
  has_level "$old_level" || die "the feature level rose before the upgrade was finalized"
  on "$last" upgrade --finalize
  wait_for "feature level $new_level" has_level "$new_level"
  assert_refused "upgrade skep on it" on 1 node promote "pi$worker"
  # The old worker still reconnects and runs other tasks.
  switch_to "$OLD" "$worker"
  switch_to "$NEW" "$worker"
  # A rollback after the window is refused, and the node keeps running the new release.
  assert_refused "rollback window has ended" replace_binary 1 "$OLD"
  assert_undisturbed
}

has_level() { [ "$(api_of 1 /swarm | jq .FeatureLevel)" = "$1" ]; }

start_load() {
  local n
  clients=()
  state >"$swarm_dir/state"
  for n in "${nodes[@]}"; do
    generate_load "$n" >"$swarm_dir/responses.$n" &
    clients+=($!)
  done
}

stop_load() {
  local n
  touch "$swarm_dir/stop"
  wait "${clients[@]}"
  assert_undisturbed
  for n in "${nodes[@]}"; do
    [ "$(wc -l <"$swarm_dir/responses.$n")" -ge 100 ] || die "pi$n received almost no load"
  done
  say "$(cat "$swarm_dir"/responses.* | wc -l) requests, and none has failed"
}

# usage: rolling_upgrade AUTOLOCK ROLE…     Node 1 is a manager, and the last node the only worker.
rolling_upgrade() {
  local reversed
  say "== autolock $1: manager ${*:2}"
  start_nodes $# "$OLD"
  worker=$# managers=("${nodes[@]:0:$#-1}") unlock_key=
  mapfile -t reversed < <(seq $# -1 1)
  swarm_init "${@:2}"
  if [ "$1" = true ]; then
    on 1 update --autolock=true >/dev/null
    unlock_key=$(on 1 unlock-key -q)
  fi
  deploy >/dev/null
  force_snapshot
  start_load
  switch_to "$NEW" "${nodes[@]}"
  assert_volume_claimed
  force_snapshot
  switch_to "$OLD" "${nodes[@]}"
  switch_to "$NEW" "${reversed[@]}"
  switch_to "$OLD" "${reversed[@]}"
  finalize_upgrade
  assert_volume_claimed
  stop_load
}

# Packages a binary, with one more line to change its digest.   usage: make_release BINARY VERSION
make_release() {
  strip -o "$swarm_dir/binary" "$1"
  echo "$2" >>"$swarm_dir/binary"
  cross/package.sh "$swarm_dir/binary" LICENSE "$2" "$(uname -m)" "$swarm_dir/$2"
}

# usage: assert_all_run VERSION
assert_all_run() {
  local n
  for n in "${nodes[@]}"; do cmp "$swarm_dir/$1"/skep-*-"$(uname -m)" "/proc/$(daemon_pid "$n")/exe"; done
}

# The released CLI upgrades all nodes, the new CLI rolls them back, and the released one repeats that.
cluster_upgrade() {
  local version
  say "== upgrade --cluster"
  start_nodes 4 "$OLD"
  managers=(1 2 3)
  make_release "$NEW" 9.0.0
  make_release "$OLD" 0.0.1
  swarm_init manager manager worker
  deploy >/dev/null
  start_load
  for version in 9.0.0 0.0.1; do
    with_open_connection 4 on 1 upgrade --cluster "$swarm_dir/$version"
    assert_all_run "$version"
    swarm_ready 4
    assert_undisturbed
  done
  with_open_connection 4 on 2 upgrade --cluster "$swarm_dir/9.0.0"
  assert_all_run 9.0.0
  stop_load
}

# Moves a volume that is being written to each node in turn.   usage: assert_volume_moves MANAGER NODE…
assert_volume_moves() {
  local n lines=0 log volume=moved$1
  load_nginx_image >/dev/null
  create "$1" --name mover --mount "src=$volume,dst=/data" --stop-signal KILL nginx:local /bin/busybox sh -c \
    'while /bin/busybox usleep 20000; do echo line >>/data/log; done' >/dev/null
  wait_for "the first write" compgen -G "$swarm_dir/*/data/volumes/$volume/_data/log"
  for n in "${@:2}"; do
    log=$swarm_dir/$n/data/volumes/$volume/_data/log
    [ -e "$log" ] || on "$1" volume move "$volume" "pi$n" >/dev/null
    [ "$(grep -c ^pi "$log")" = $lines ] || die "the move to pi$n lost data"
    echo "pi$n" >>"$log"
    lines=$((lines + 1))
  done
  on "$1" service rm mover >/dev/null
}

# Promotes a standby back and forth between pi1 and pi3, and reads a restore point on each.
assert_standby_works() {
  local holder=1 standby=3 log
  on 1 node update --availability pause pi2 >/dev/null
  on 1 node update --availability pause pi3 >/dev/null
  create 1 --name kept --mount src=kept,dst=/data --stop-signal KILL nginx:local /bin/busybox sleep 1000 >/dev/null
  wait_for kept is_running kept 1
  on 1 node update --availability active pi3 >/dev/null
  for log in first second; do
    echo "$log" >>"$swarm_dir/$holder/data/volumes/kept/_data/log"
    on 1 volume standby add --node "pi$standby" --interval 1s kept >/dev/null
    wait_for "a round" grep -r "$log" "$swarm_dir/$standby/data/volumes/_standby" --include log
    sleep 2
    on 1 volume restore --at 1s --into "$log" kept >/dev/null
    cmp "$swarm_dir"/{"$holder"/data/volumes/kept,"$standby"/data/volumes/$log}/_data/log
    on 1 volume promote --force kept >/dev/null
    read -r holder standby <<<"$standby $holder"
    wait_for kept is_running kept 1
  done
  [ "$(on 1 exec kept.1 /bin/busybox cat /data/log)" = $'first\nsecond' ] || die "a promotion lost data"
  on 1 service rm kept >/dev/null
}

mixed_joins() {
  say "== joins between releases"
  start_nodes 3 "$OLD"
  replace_binary 2 "$NEW"
  replace_binary 3 "$NEW"
  swarm_init manager worker
  # An upgraded manager could answer the worker's query in place of the leader.
  on 1 node demote pi2 >/dev/null
  on 3 volume create spare >/dev/null
  wait_for "pi3 to prune its unused volume" prints spare on 3 volume prune --all --force
  assert_volume_moves 1 1 2 3 1
  assert_standby_works
  swarm_reset

  on 2 init --advertise-addr 10.9.1.2 >/dev/null
  if [ "$old_level" != "$new_level" ]; then
    assert_refused "feature level" on 1 join --token "$(on 2 join-token -q manager)" 10.9.1.2
  fi
  on 1 join --token "$(on 2 join-token -q worker)" 10.9.1.2
  swarm_ready 2 2
  assert_volume_moves 2 1 2 1
}

# Deploys the stack with a CLI.   usage: deploy_stack BINARY MANAGER
deploy_stack() {
  SKEP_HOST=unix://$swarm_dir/$2/exec/skep.sock "$1" stack deploy --detach=false -c "$swarm_dir/compose.yaml" app
}

stack_tasks() { on 1 stack ps -q --no-trunc -f desired-state=running app | sort; }

# Each CLI deploys a stack with a bind through each manager, and no task restarts.
mixed_deploys() {
  local tasks step binary manager
  say "== deploys between releases"
  start_nodes 3 "$OLD"
  swarm_init manager worker
  load_nginx_image >/dev/null
  cat >"$swarm_dir/compose.yaml" <<'YAML'
x-base: &base {image: "nginx:local", command: [/bin/busybox, sleep, "1000"], stop_signal: KILL}
services:
  db: {<<: *base, volumes: ["./files:/files", "rows:/rows"]}
  reader: {<<: *base, volumes: ["rows:/rows:ro"]}
volumes: {rows: {}}
YAML
  deploy_stack "$OLD" 1 >/dev/null
  on 1 exec app_db.1 /bin/busybox touch /files/kept
  tasks=$(stack_tasks)
  for step in 2 1 3; do
    replace_binary $step "$NEW" >/dev/null
    swarm_ready 3
    for binary in "$OLD" "$NEW"; do
      for manager in 1 2; do deploy_stack "$binary" $manager >/dev/null; done
    done
    [ "$(stack_tasks)" = "$tasks" ] || die "a deploy has replaced a task after the upgrade of pi$step"
  done
  on 1 upgrade --finalize
  [ "$(stack_tasks)" = "$tasks" ] || die "the new level has replaced a task"
  # The first deploy at level 14 applies the new defaults, which needs new tasks.
  deploy_stack "$NEW" 1 >/dev/null
  api_of 1 /services/app_db | jq -e '.Spec.TaskTemplate.ContainerSpec.AllowLinkLocal == null' >/dev/null ||
    die "a deploy has kept the former default"
  tasks=$(stack_tasks)
  deploy_stack "$NEW" 1 >/dev/null
  [ "$(stack_tasks)" = "$tasks" ] || die "a repeated deploy has replaced a task at the new level"
  on 1 volume move "$swarm_dir/files" pi3 >/dev/null
  on 1 exec app_db.1 /bin/busybox test -e /files/kept || die "the bind has lost its file"
}

# usage: compose BINARY MANAGER ARGUMENT…
compose() {
  SKEP_HOST=unix://$swarm_dir/$2/exec/skep.sock timeout 120 "$1" compose --progress quiet -p app \
    -f "$swarm_dir/compose.yaml" "${@:3}" </dev/null
}

# Checks that a CLI keeps the project's containers, and runs a one-off container on its volume.
#   usage: assert_compose_works BINARY MANAGER CONTAINER_IDS
assert_compose_works() {
  local output status=0
  compose "$1" "$2" up -d --wait
  compose "$1" "$2" stop web
  compose "$1" "$2" start web
  output=$(compose "$1" "$2" run --rm -T db /bin/busybox sh -c '/bin/busybox cat /rows/row; exit 3') || status=$?
  [ "$status $output" = "3 kept" ] || die "'compose run' of $1 through pi$2 returned $status and printed: $output"
  [ "$(compose "$1" "$2" ps --quiet | sort)" = "$3" ] || die "$1 has replaced a container through pi$2"
}

# Each CLI uses a Compose project through each manager, and its containers keep their IDs.
mixed_compose() {
  local containers step binary manager
  say "== Compose between releases"
  start_nodes 2 "$OLD"
  swarm_init manager
  load_nginx_image >/dev/null
  cat >"$swarm_dir/compose.yaml" <<'YAML'
x-base: &base {image: "nginx:local", pull_policy: never, command: [/bin/busybox, sleep, "1000"], stop_signal: KILL}
services:
  db: {<<: *base, volumes: ["rows:/rows"], container_name: rows, expose: [5432], ports: ["8081:80"]}
  web: {<<: *base, depends_on: {db: {condition: service_started, restart: true}}, restart: always}
volumes: {rows: {}}
YAML
  compose "$OLD" 1 up -d --wait
  compose "$OLD" 1 exec -T db /bin/busybox sh -c 'echo kept >/rows/row'
  containers=$(compose "$OLD" 1 ps --quiet | sort)
  [ "$(wc -l <<<"$containers")" = 2 ] || die "the project should have two containers: $containers"
  for step in 2 1; do
    replace_binary $step "$NEW" >/dev/null
    swarm_ready 2
    for binary in "$OLD" "$NEW"; do
      for manager in 1 2; do assert_compose_works "$binary" $manager "$containers"; done
    done
  done
  # Each manager returns to the old release with a snapshot that the new one has written.
  force_snapshot
  for step in 1 2; do
    for binary in "$OLD" "$NEW"; do
      replace_binary $step "$binary" >/dev/null
      swarm_ready 2
      assert_compose_works "$binary" $step "$containers"
    done
  done
  on 1 upgrade --finalize
  for binary in "$OLD" "$NEW"; do assert_compose_works "$binary" 1 "$containers"; done
}

assert_tasks_reach_each_other() {
  local from to
  for from in old1 old2 new1; do
    for to in old1 old2 new1; do
      wait_for "$from to reach $to" on 1 exec "$from.1" /bin/busybox timeout 3 /bin/busybox wget -qO- "$to/passwd"
    done
  done
}

# Tasks with the interfaces of both releases reach each other, also after a rollback.
mixed_interfaces() {
  local before routes=(on 1 exec old1.1 /bin/busybox ip route)
  local server=(--network back --stop-signal KILL nginx:local /bin/busybox httpd -f -h /etc)
  say "== traffic between old and new tasks"
  start_nodes 2 "$OLD"
  swarm_init worker
  load_nginx_image >/dev/null
  on 1 network create back >/dev/null
  create 1 --name old1 --constraint node.hostname==pi1 "${server[@]}" >/dev/null
  create 1 --name old2 --constraint node.hostname==pi2 "${server[@]}" >/dev/null
  wait_for old1 is_running old1 1
  before=$("${routes[@]}")
  replace_binary 1 "$NEW" >/dev/null
  swarm_ready 2
  create 1 --name new1 --constraint node.hostname==pi1 -p 8080:80 "${server[@]}" >/dev/null
  assert_tasks_reach_each_other
  [ "$("${routes[@]}")" = "$before" ] || die "the upgrade has changed the routes of a running task"
  replace_binary 1 "$OLD" >/dev/null
  swarm_ready 2
  assert_tasks_reach_each_other
  ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
  wait_for "the port of the new task" request 10.9.1.2:8080/passwd
}

unlock_if_manager() { [ "$1" = "$worker" ] || on "$1" unlock <<<"$unlock_key" >/dev/null; }

assert_runs_old_release() { cmp "$OLD" "/proc/$(daemon_pid "$1")/exe" || die "pi$1 runs another binary"; }

# Each new daemon refuses to start, and the old `skep upgrade` restores its own binary.
assert_rolling_upgrade_is_refused() {
  local n
  start_load
  for n in "${nodes[@]}"; do
    with_open_connection "$n" assert_refused "install skep 0.10.0 on all nodes" replace_binary "$n" "$NEW"
    assert_runs_old_release "$n"
    unlock_if_manager "$n"
    swarm_ready ${#nodes[@]}
    assert_undisturbed
  done
  make_release "$NEW" 9.0.0
  assert_refused "rolled back" on 1 upgrade --cluster "$swarm_dir/9.0.0"
  for n in "${nodes[@]}"; do assert_runs_old_release "$n"; done
  swarm_ready ${#nodes[@]}
  SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock assert_refused "needs 0.10.0 or later" "$NEW" service rm db
  has_level "$old_level" || die "a refused upgrade has changed the feature level"
  stop_load
}

# Follows the steps in the manual. `power_on` installs the new binary.
upgrade_directly() {
  local n
  for n in "${nodes[@]}"; do
    on "$n" system shutdown
    touch "$swarm_dir/$n/data/allow-direct-upgrade"
  done
  for n in "${nodes[@]}"; do
    power_off "$n"
    # The link points into the exec root, which is gone.
    rm "$swarm_dir/$n/log"
  done
  swarm_binary=$NEW
  for n in "${nodes[@]}"; do power_on "$n"; done
  for n in "${nodes[@]}"; do unlock_if_manager "$n"; done
  swarm_ready ${#nodes[@]}
}

list_objects() {
  api_of 1 /services | jq -S 'map({ID, Name: .Spec.Name, Image: .Spec.TaskTemplate.ContainerSpec.Image}) | sort_by(.ID)'
  api_of 1 /nodes | jq -S 'map({ID, Spec}) | sort_by(.ID)'
}

# Three managers with autolock and a worker skip a release.
skip_release() {
  local n objects
  say "== a refused rolling upgrade, and the direct upgrade"
  start_nodes 4 "$OLD"
  worker=4 managers=(1 2 3)
  swarm_init manager manager worker
  on 1 update --autolock=true >/dev/null
  unlock_key=$(on 1 unlock-key -q)
  deploy >/dev/null
  on 1 exec db.1 /bin/busybox sh -c 'echo kept >/data/row'
  assert_rolling_upgrade_is_refused

  objects=$(list_objects)
  upgrade_directly
  has_level "$oldest_level" || die "the direct upgrade has not raised the feature level"
  [ "$(list_objects)" = "$objects" ] || die "the direct upgrade has changed services or nodes"
  for n in "${nodes[@]}"; do
    wait_for "port 8080 of pi$n" prints intact request "10.9.1.$n:8080"
    [ ! -e "$swarm_dir/$n/data/allow-direct-upgrade" ] || die "pi$n has kept the permission"
  done
  wait_for "the row of db" prints kept on 1 exec db.1 /bin/busybox cat /data/row
  assert_volume_claimed
  SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock assert_refused "needs 0.10.0 or later" "$OLD" service ls
  assert_refused "too old to replace this release" replace_binary "$worker" "$OLD"
  on 1 upgrade --finalize
  has_level "$new_level" || die "the upgrade was not finalized"
}

# The handshake names the release that the older node needs, whichever node calls.
refused_joins() {
  say "== refused joins between releases"
  start_nodes 2 "$OLD"
  replace_binary 2 "$NEW"
  on 1 init --advertise-addr 10.9.1.1 >/dev/null
  assert_refused "upgrade the other node to 0.10.0" on 2 join --token "$(on 1 join-token -q worker)" 10.9.1.1
  on 1 leave --force >/dev/null
  on 2 init --advertise-addr 10.9.1.2 >/dev/null
  assert_refused "Upgrade this node to 0.10.0" on 1 join --token "$(on 2 join-token -q worker)" 10.9.1.2
}

for release in "$@"; do
  OLD=$(realpath -e "${release#*=}")
  old_level=$("$OLD" --feature-level)
  say "== from ${release%%=*} at feature level $old_level to level $new_level"
  if [ "$old_level" -lt "$oldest_level" ]; then
    (skip_release)
    (refused_joins)
    continue
  fi
  (cluster_upgrade)
  (mixed_deploys)
  (mixed_compose)
  (mixed_interfaces)
  (mixed_joins)
  (rolling_upgrade false manager worker)
  (rolling_upgrade true manager manager worker)
done
