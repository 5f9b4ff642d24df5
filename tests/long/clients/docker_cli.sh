# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# The checks of Docker's CLI. The service app_web runs on the worker pi2.

stage_docker20() { check_docker_cli 20; }
stage_docker28() { check_docker_cli 28; }
stage_docker29() { check_docker_cli 29; }

check_docker_cli() {
  need_docker_version "$1"
  local work=$swarm_dir/docker$1 since=${EPOCHREALTIME/,/.} web
  mkdir "$work"
  docker_deploy
  docker_list_and_inspect
  docker_observe
  docker_copy
  docker_signal
  docker_events
  docker_refuse_standalone_containers
  docker_prune_and_remove
}

deploy_stack() { docker_on 1 stack deploy --resolve-image never -c tests/long/clients/stack.yaml app; }

healthy_web() { docker_on 2 ps --filter name=app_web --filter health=healthy --format '{{.Names}}'; }

is_replaced() { [[ $(healthy_web) =~ ^app_web\.1\.[a-z0-9]+$ && ${BASH_REMATCH[0]} != "$web" ]]; }

# Waits for a healthy container other than $web, and stores its name in $web.
await_new_web() {
  wait_for "a new healthy container of app_web" is_replaced
  web=$(healthy_web)
}

docker_deploy() {
  expect 'Creating service app_web' deploy_stack
  web=
  await_new_web
  eventually '^3/3.1/1$' docker_on 1 stack services --format '{{.Replicas}}' app
  eventually '^from-stack$' on_switch curl -sf -m 5 http://10.9.1.3:8080/
  expect 'Updating service app_web' deploy_stack
  expect "^$web\$" docker_on 1 service ps --no-trunc --format '{{.Name}}.{{.ID}}' app_web
}

docker_list_and_inspect() {
  local id name node
  expect "web:1 .* Up .*\(healthy\) .*$web" docker_on 2 ps
  expect '^app_agent\.[a-z0-9.]+$' docker_on 1 ps --format '{{.Names}}'
  id=$(docker_on 2 ps -q --no-trunc --filter label=com.docker.swarm.service.name=app_web)
  # The manager forwards requests for the worker's container.
  for node in 2 1; do
    for name in "$web" "$id" "${id:0:12}"; do
      expect "^/$web running healthy app /data$" docker_on "$node" container inspect "$name" --format \
        '{{.Name}} {{.State.Status}} {{.State.Health.Status}} {{index .Config.Labels "com.docker.stack.namespace"}} {{(index .Mounts 0).Destination}}'
    done
  done
  expect '^[0-9]+(\.[0-9]+){3}$' docker_on 2 inspect "$web" -f '{{.NetworkSettings.Networks.app_default.IPAddress}}'
  expect '^overlay$' docker_on 2 network inspect -f '{{.Driver}}' app_default
  expect_error '[Nn]o such object: nothing' docker_on 1 inspect nothing
}

docker_observe() {
  local node
  for node in 2 1; do
    docker_on "$node" logs "$web" >"$work/out" 2>"$work/err"
    expect '^serving from-stack.to stderr$' cat "$work/out" "$work/err"
    expect '^to stderr$' cat "$work/err"
    expect '^20[0-9-]+T[0-9:.]+Z [a-z -]+$' docker_on "$node" logs --timestamps --tail 1 "$web"
    expect 'PID.*httpd -f' docker_on "$node" top "$web"
    expect "^$web [0-9.]+% [1-9][0-9.]*[KM]iB / [0-9.]+[GT]iB [2-9]$" \
      docker_on "$node" stats --no-stream --format '{{.Name}} {{.CPUPerc}} {{.MemUsage}} {{.PIDs}}' "$web"
  done
  expect "app_agent.*" docker_on 2 stats --no-stream
}

docker_copy() {
  mkdir "$work/in"
  head -c 5000000 /dev/urandom >"$work/in/random"
  ln -s random "$work/in/link"
  docker_on 1 cp "$work/in/." "$web:/data"
  docker_on 2 cp "$web:/data" "$work/direct"
  docker_on 1 cp -L "$web:/data/link" "$work/forwarded"
  diff --recursive --no-dereference "$work/in" "$work/direct"
  cmp "$work/in/random" "$work/forwarded"
  expect_error 'Could not find the file|No such container:path' docker_on 1 cp "$web:/nothing" "$work"
}

docker_signal() {
  local old=$web
  docker_on 2 kill --signal USR1 "$web" >/dev/null
  eventually 'received USR1' docker_on 2 logs "$web"
  docker_on 2 stop "$web" >/dev/null
  expect '^exited 0$' docker_on 2 inspect -f '{{.State.Status}} {{.State.ExitCode}}' "$web"
  await_new_web
  expect "^$old Exited \(0\)" docker_on 2 ps -a --filter status=exited --format '{{.Names}} {{.Status}}'
  docker_on 1 kill "$web" >/dev/null
  eventually '^137$' docker_on 1 inspect -f '{{.State.ExitCode}}' "$web"
  await_new_web
  docker_on 2 restart "$web" >/dev/null
  await_new_web
}

docker_events() {
  local range=(--since "$since" --until "$((EPOCHSECONDS + 1))")
  expect 'service create .*name=app_web' docker_on 1 events "${range[@]}" --filter type=service
  expect '^start.die0.start.die137.start.die0.start$' docker_on 2 events "${range[@]}" \
    --filter label=com.docker.swarm.service.name=app_web --filter event=start --filter event=die \
    --format '{{.Action}}{{index .Actor.Attributes "exitCode"}}'
}

docker_refuse_standalone_containers() {
  expect_error 'service create' docker_on 1 run --rm web:1 true
  echo 'FROM web:1' >"$work/Dockerfile"
  DOCKER_BUILDKIT=0 expect_error 'skep does not build images' docker_on 1 build "$work"
}

docker_prune_and_remove() {
  expect 'Images +1 +1 .*Containers +[2-9] +2 .*Local Volumes +1 +1 +5' docker_on 2 system df
  expect 'app_data +[1-9] +5' docker_on 2 system df --verbose
  expect 'Total reclaimed space' docker_on 2 system prune --force --volumes
  expect "^$web$" healthy_web
  expect 'Removing network app_default' docker_on 1 stack rm app
  eventually '^$' docker_on 2 ps --all --quiet
  expect '^app_data$' docker_on 2 volume rm app_data
  expect '[Uu]ntagged: web:1' docker_on 2 system prune --force --all
  expect '^$' docker_on 2 images --quiet
}
