# shellcheck shell=bash disable=SC2154 # observe.sh sets the programs.
# Everyday commands and likely mistakes, on a terminal. The cases compare the statuses. To compare the
# screens, `cat` the transcripts of both sides in a terminal.
on_screen() {
  [ -p keyboard ] || mkfifo keyboard
  SHELL=/bin/bash TERM=xterm status "${limited[@]}" script -qec \
    "stty rows 30 cols 100; ${compose_program[*]@Q} ${*@Q}" /dev/null <>keyboard
}

# usage: mistake NAME YAML
mistake() {
  printf 'services:\n  %b\n' "$2" >mistake.yaml
  check "$1" 1 on_screen -p mistake -f mistake.yaml up -d
  step compose -p mistake down -t 0
}

check first_up 0 on_screen up -d
check unchanged_up 0 on_screen up -d
VALUE=2 check changed_up 0 on_screen up -d -t 20
check pull 0 on_screen pull
check unknown_service 1 on_screen logs wbe
check unknown_flag 1 on_screen up --detatch
check hidden_flags 0 status compose --no-ansi pull --no-parallel -q

step inside db 'touch /tmp/sick'
eventually unhealthy unhealthy compose ps --format '{{.Health}}' db
VALUE=2 check unhealthy_dependency 1 on_screen up -d

mistake indentation "web:\n    image: $IMAGE\n   ports: []"
mistake unknown_key "web: {image: $IMAGE, port: ['80:80']}"
mistake external_network "web: {image: $IMAGE, networks: [absent]}\nnetworks: {absent: {external: true}}"
mistake taken_name "web: {image: $IMAGE, container_name: everyday-db-1}"
mistake unknown_image "web: {image: $REGISTRY/absent:1}"
mistake missing_program "web: {image: $IMAGE, command: absent}"
mistake missing_bind \
  "web: {image: $IMAGE, volumes: [{type: bind, source: ./absent, target: /a, bind: {create_host_path: false}}]}"

check down 0 on_screen down
step rm -r data
check afresh 0 on_screen up -d
eventually afresh_is_empty start inside db 'cat /data/events'
