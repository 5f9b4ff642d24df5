# shellcheck shell=bash disable=SC2016,SC2154
# `run` and `exec`.
export TOKEN=token
run() { compose run --rm "$@"; }
checksum() { "$@" | cmp - /bin/busybox && echo intact; }
terminal='until [ -n "$(stty size 2>/dev/null)" ] || [ ! -t 0 ]; do sleep 0.1; done; echo result=$(stty size) $TERM; exit 4'

check settings 'service image /www token' run --no-deps app sh -c 'echo $NAME $ENTRYPOINT $PWD $(cat /run/secrets/token)'
check no_deps running: running
check reaches_dependency db run app sh -c 'for i in $(seq 50); do wget -qO- db && break; sleep 0.2; done'
check starts_dependencies 'running: db' running
check status 7 status run app sh -c 'echo once >>/data/runs; exit 7'
check default_command 'default command' run tool
check pid_1 1 run tool sh -c 'echo $$'
check stdin intact checksum run -T tool cat </bin/busybox
check streams out run tool sh -c 'echo out; echo err >&2'
check stderr err42 matching 'err42' with_stderr run tool sh -c 'echo err$((6 * 7)) >&2'
check no_terminal 'not a tty[exit 1]' run tool tty
check terminal '30 100 xterm[exit 4]' compose_on_terminal run --rm tool sh -c "$terminal"
check options 'a=b token 1000 /tmp' run -e NAME=a=b -e TOKEN -u app -w /tmp app sh -c 'echo $NAME $TOKEN $(id -u) $PWD'
check entrypoint 'one two' run --entrypoint 'echo one' app two
check entrypoint_drops_command one run --entrypoint 'echo one' tool
check empty_entrypoint none run --entrypoint '' app sh -c 'echo ${ENTRYPOINT-none}'
mkdir backup
step run -v "$PWD/backup:/backup" tool sh -c 'echo once >/backup/runs'
check bind once cat backup/runs
check relative_bind once run -v ./backup:/backup:ro tool cat /backup/runs
mkdir dump
back_up() { status run -v ./dump:/dump app sh -c 'cat /data/runs >/dump/runs' && ls dump; }
check bind_beside_remote_volume '0;runs' back_up
check project_volume once run -v data:/mnt app cat /mnt/runs
check survives_health_check survived run tool sh -c 'sleep 2; echo survived'
check missing_program 1 status run tool absent
check unknown_service 1 status run absent
check removed 'db running' states
compose_in_background run --rm --service-ports -e NAME=oneoff app
eventually service_ports 'oneoff;oneoff;oneoff' from_each_host 8084
check ps_hides_oneoff 'running: db' running
step compose down --remove-orphans
finish
check status_after_down 0 echo "$finished"
eventually down_removes_oneoff 0 line_count compose ps -aq
compose_in_background run --rm tool sh -c 'trap "exit 9" INT; echo ready; while :; do sleep 0.2; done'
eventually streams_output ready grep -x ready background.log
finish INT
check interrupt 9 echo "$finished"

step compose up -d
check never_retried once inside app 'cat /data/runs'
check beside_service once run app cat /data/runs
check detached 1 line_count compose run -d -e NAME=oneoff app
eventually oneoff_gets_no_traffic service inside db 'for i in $(seq 10); do wget -qO- app; done | sort -u'
step compose run tool true
check kept_without_rm 'app running;app running;db running;tool exited' states

check exec_settings 'service none /www' compose exec app sh -c 'echo $NAME ${ENTRYPOINT-none} $PWD'
check exec_options 'x token /home/app /tmp uid=1000*' \
  compose exec -e NAME=x -e TOKEN -u app -w /tmp app sh -c 'echo $NAME $TOKEN $HOME $PWD $(id)'
check exec_status 5 status inside db 'exit 5'
check exec_signal 137 status inside db 'kill -9 $$'
check exec_stdin intact checksum compose exec -T db cat </bin/busybox
check exec_streams out inside db 'echo out; echo err >&2'
check exec_no_terminal 'not a tty[exit 1]' compose exec db tty
check exec_terminal '30 100 xterm[exit 4]' compose_on_terminal exec db sh -c "$terminal"
check exec_docker_flags '30 100 xterm[exit 4]' compose_on_terminal exec -it db sh -c "$terminal"
check exec_missing_program '12?' status compose exec db absent
check exec_missing_index 1 status compose exec --index 2 db true
