#!/usr/bin/env bash
# `skep stack config` against `docker stack config` on the same generated files of 20 and 200
# services, alternating in one run. Needs neither root nor a daemon.
#   usage: tests/bench/stack_config.sh [ROUNDS]     (default 30; SKEP=path skips the release build)
# DOCKER_CLIENT=path selects Docker's CLI, which must be version 23 or later.
set -euo pipefail
top=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=tests/lib/tools.sh
. "$top/tests/lib/tools.sh"
. "$top/tests/lib/budgets.sh"
. "$top/tests/lib/install.sh"
rounds=${1:-30}
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}
[ -n "${DOCKER_CLIENT:-}" ] || need_docker_version 29
[[ $("$DOCKER_CLIENT" stack --help) == *'  config  '* ]] ||
  die "$DOCKER_CLIENT has no 'stack config'; set DOCKER_CLIENT to Docker's CLI 23 or later"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

# Prints a file of $1 services with the keys of a typical stack that both programs accept.
generate() {
  local n
  cat <<'END'
version: "3.9"
x-common: &common
  networks: [back]
  secrets: [password]
  logging: {driver: json-file, options: {max-size: 10m}}
networks:
  back: {driver: overlay}
secrets:
  password: {external: true}
services:
END
  for n in $(seq "$1"); do
    cat <<END
  app$n:
    <<: *common
    image: example/app$n:\${TAG:-1.0}
    command: serve --port 80 --name "app $n"
    environment:
      - LOG_LEVEL=\${LOG_LEVEL:-info}
      - DATABASE_URL=postgres://db:5432/app$n
    ports: ["$((8000 + n)):80"]
    volumes: ["data$n:/data", "/etc/localtime:/etc/localtime:ro"]
    healthcheck: {test: curl -f localhost, interval: 30s, retries: 3}
    deploy:
      replicas: 2
      labels: {example.route: app$n.example.org}
      resources:
        limits: {cpus: "0.5", memory: 128M}
      placement:
        constraints: [node.role == worker]
END
  done
  echo volumes:
  seq -f '  data%.0f: {}' "$1"
}

# Runs the program $2 on the file of $3 services and appends the milliseconds to the file $1.
measure() {
  local from=${EPOCHREALTIME/./} micros
  "$2" stack config -c "$work/$3.yml" >"$work/output"
  micros=$((${EPOCHREALTIME/./} - from))
  [ "$(grep -c 'image: ' "$work/output")" = "$3" ] || die "$2 did not print $3 services"
  printf '%d.%03d\n' $((micros / 1000)) $((micros % 1000)) >>"$1"
}

# Prints the ratios of the lines of two files.
ratios() { paste "$work/$1" "$work/$2" | awk '{ print $1 / $2 }'; }

declare -A speedups=([20]=5 [200]=4)
for services in 20 200; do
  generate "$services" >"$work/$services.yml"
  for _ in $(seq "$rounds"); do
    measure "$work/skep.$services" "$skep" "$services"
    measure "$work/docker.$services" "$DOCKER_CLIENT" "$services"
  done
  mapfile -t samples < <(ratios {docker,skep}."$services")
  at_least "$services services, time of Docker / skep" "${speedups[$services]}" "${samples[@]}"
done
mapfile -t samples < <(ratios skep.{200,20})
at_most "time of 200 services / 20" 12 "${samples[@]}"
enforce_budgets
