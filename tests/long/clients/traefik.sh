# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Traefik reads the API through a mounted socket, which must outlive the daemon.

stage_traefik() {
  need_client traefik
  install -D "$tools/traefik/bin/traefik" "$swarm_dir/images/traefik/traefik"
  # Traefik needs the dynamic loader, but ldd does not list it.
  install_programs "$swarm_dir/images/traefik" /usr/bin/env
  pack traefik '{"Entrypoint": ["/traefik"]}'
  load_image "$swarm_dir/images/traefik.tar" 1
  local socket
  for socket in /var/run/docker.sock /var/run/docker-readonly.sock; do
    check_docker_provider $socket
    remove_everything
    check_swarm_provider $socket
    remove_everything
  done
}

# Requests a virtual host through the published port of pi3.
visit() { on_switch curl -sS -m 5 -H "Host: $1" http://10.9.1.3/; }

traefik_process() { on 1 inspect -f '{{.Id}} {{.State.Pid}}' edge_traefik.1; }

restart_daemon() {
  local pid
  pid=$(pgrep -f "daemon --data-root $swarm_dir/$1/")
  kill "$pid"
  wait_for "the daemon of pi$1 to exit" are_gone "$pid"
  machine_start "$1"
  swarm_ready 3
}

check_swarm_provider() {
  say "Traefik's swarm provider with $1"
  API_SOCKET=$1 on 1 stack deploy --resolve-image never --detach=false -c tests/long/clients/traefik.yaml edge >/dev/null
  eventually '^first$' visit first.test
  expect '404 page not found' visit second.test
  local before
  before=$(traefik_process)

  restart_daemon 1
  expect '^first$' visit first.test
  # The new task has another address, and the rule changes. Traefik learns both from the API.
  # shellcheck disable=SC2016 # The backticks are Traefik's quotes.
  on 1 service update --quiet --no-resolve-image --env-add MESSAGE=second \
    --constraint-rm 'node.hostname == pi2' --constraint-add 'node.hostname == pi3' \
    --label-add 'traefik.http.routers.backend.rule=Host(`second.test`)' edge_backend >/dev/null
  eventually '^second$' visit second.test
  expect '404 page not found' visit first.test
  expect "^$before$" traefik_process
}

sites() { on 1 compose -p sites -f tests/long/clients/traefik-compose.yaml "$@"; }

check_docker_provider() {
  say "Traefik's docker provider with $1"
  local -x API_SOCKET=$1
  expect 'sites_traefik runs on a manager' sites up -d --pull never
  eventually '^one$' visit one-sites
  eventually '^two$' visit two.test
  expect '404 page not found' visit three.test

  # This provider does not poll, so each of these changes needs an event from a worker.
  on 1 exec three sh -c ': >/tmp/ready'
  eventually '^three$' visit three.test
  restart_daemon 2
  eventually '^two$' visit two.test
  restart_daemon 1
  TWO=second expect 'sites_traefik is up to date' sites up -d --pull never
  eventually '^second$' visit two.test
  expect 'Stopping' sites stop two
  eventually '404 page not found' visit two.test
}
