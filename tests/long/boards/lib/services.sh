# shellcheck shell=bash disable=SC2154 # nodes.sh and postgres.sh set variables.
# The services of the boards. None has a health check, a reservation or a limit. The image
# web:local runs image/web.sh. postgres:local holds PostgreSQL, Mosquitto and the other scripts there.

need_packages mosquitto:mosquitto mosquitto_sub:mosquitto-clients

load_board_images() {
  local root=$swarm_dir/web
  install_programs "$root" /usr/bin/true
  install -d -m 1777 "$root/tmp"
  cp tests/long/boards/image/web.sh "$root"
  pack_image "$root" web:local '{"Cmd": ["sh", "/web.sh"]}' "$(api_of 1 /version | jq -r .Arch)"
  load_image "$root.tar"

  # shellcheck disable=SC2034 # load_postgres_image reads it.
  extra_programs=(/usr/sbin/mosquitto /usr/bin/mosquitto_{pub,sub})
  cp -r tests/long/boards/image "$swarm_dir/image"
  install -d -m 1777 "$swarm_dir"/image/{tmp,mosquitto}
  load_postgres_image
}

# usage: create_service NAME [OPTION…] IMAGE [COMMAND…]
create_service() {
  on 1 service create -q -d --no-resolve-image --name "$@" >/dev/null
  WAIT_SECONDS=120 wait_for "the service $1" has_all_replicas "$1"
}

has_all_replicas() { on 1 service ls --format '{{.Name}} {{.Replicas}}' | grep -Eq "^$1 ([0-9]+)/\1$"; }

# Starts a service on one board, without a constraint that would keep it there.
#   usage: create_service_on NODE NAME [OPTION…] IMAGE [COMMAND…]
create_service_on() {
  set_others_availability "$1" pause
  create_service "${@:2}"
  set_others_availability "$1" active
}

set_others_availability() {
  local n
  for n in "${nodes[@]}"; do
    [ "$n" = "$1" ] || on 1 node update --availability "$2" "pi$n" >/dev/null
  done
}

# usage: port_serves NODE PORT
port_serves() { [ "$(on_switch curl -s --max-time 2 "http://10.9.1.$1:$2")" = ok ]; }

wait_for_port() {
  local n
  for n in "${nodes[@]}"; do wait_for "port $1 of pi$n" port_serves "$n" "$1"; done
}

# The service `web` on port 8080, spread evenly.   usage: deploy_web REPLICAS MEGABYTES_EACH
deploy_web() {
  local n each=$(($1 / 3))
  create_service web --replicas "$1" -p 8080:8000 -e "MEGABYTES=$2" web:local
  wait_for_port 8080
  [ "$(placement web)" = "$each/$each/$each" ] || die "web starts as $(placement web)"
  for n in "${nodes[@]}"; do
    wait_for "web to use its memory on pi$n" uses_megabytes "$n" $((each * $2))
    verify_cgroup "$n"
  done
}

uses_megabytes() { [ "$(anonymous_megabytes "$1")" -ge "$2" ]; }

# PostgreSQL on pi2 and Mosquitto on pi3, each with a client on another board that keeps its connections
# open. All four have volumes and are not replaced, so a new connection means that an old one broke.
deploy_databases() {
  local options=(--network back "${shared_mount[@]}")
  on 1 network create back >/dev/null
  create_service_on 2 db "${options[@]}" -p 5432:5432 --mount "src=data,dst=$pgdata" postgres:local sh /server
  create_service_on 3 mqtt "${options[@]}" --mount src=mqtt,dst=/mosquitto postgres:local sh /mqtt.sh
  WAIT_SECONDS=180 wait_for PostgreSQL read_tokens
  create_service_on 3 db-client "${options[@]}" --mount "src=db-client,dst=$pgdata" \
    postgres:local sh /db-client.sh db /shared
  create_service_on 1 mqtt-client "${options[@]}" --mount "src=mqtt-client,dst=$pgdata" \
    postgres:local sh /mqtt-client.sh
  wait_for "the clients" clients_progress
}

# Succeeds if a row is inserted and a message is delivered within three seconds.
clients_progress() { files_grow "$shared/acknowledged" "$shared/mqtt-messages"; }

files_grow() {
  local before
  before=$(stat -c '%n %s' "$@") || return
  sleep 3
  ! stat -c '%n %s' "$@" | grep -qxF "$before"
}
