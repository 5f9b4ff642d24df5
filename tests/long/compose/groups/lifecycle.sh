# shellcheck shell=bash disable=SC2016
# Signals, states and data after `stop`, `start`, `restart`, `up` and `down`.
events() { inside "$1" 'cat /data/events'; }
mark() { inside app ': >/data/events; touch /data/mark /anonymous/mark /tmp/mark'; }
marks() { inside app 'echo marks: $(ls /data/mark /anonymous/mark /tmp/mark)'; }

check start_before_up 1 status compose start
check stop_before_up 0 status compose stop
step compose up -d
eventually started 'start;start;start;start' output_of
step mark
step compose up -d
check data_after_unchanged_up '*anonymous*data*tmp*' marks
check stop 0 status compose stop
check stopped 'app exited;*' states
check ps_hides_stopped running: running
check exit_codes '*stubborn 137' sorted compose ps -a --format '{{.Service}} {{.ExitCode}}'
check stopped_status 'Exited (0)' matching '^\w+ \([0-9]+\)' compose ps -a --format '{{.Status}}' app
check logs_of_stopped 'start;TERM' output_of app
check exec_in_stopped 1 status inside app true
check ls_hides_stopped '[]' compose ls --format json
check ls_all 'exited(4)' json '.[].Status' compose ls -a --format json
check stop_twice 0 status compose stop
step compose start app
check start_one 'running: app' running
check ls_mixed 'exited(3), running(1)' json '.[].Status' compose ls -a --format json
eventually default_signal 'TERM;start' events app
check data_after_start '*anonymous*data*tmp*' marks
check logs_after_start 'start;TERM;start' output_of app
step compose restart signal
check restart_starts_stopped 'running: app signal' running
step compose up -d
check up_starts_stopped 'running: app image signal stubborn' running
eventually stop_signal 'start;USR1;start' events signal
eventually image_stop_signal 'start;USR1;start' events image
step mark
VERSION=2 step compose restart app
eventually restart 'TERM;start' events app
check restart_ignores_edits 1 inside app 'echo $VERSION'
check data_after_restart '*anonymous*data*tmp*' marks
step mark
step compose up -d
check up_after_restart '*tmp*' marks
export VERSION=2
step compose up -d --no-recreate
check no_recreate 1 inside app 'echo $VERSION'
step compose up -d
check changed_up 2 inside app 'echo $VERSION'
check data_after_changed_up '*anonymous*data/mark' marks
eventually stop_before_replacement 'TERM;start' events app
logged_events() { output_of app | sort -u; }
check logs_after_changed_up start logged_events
check others_untouched 'start;USR1;start' events signal
step compose up -d --force-recreate image
eventually image_volume_after_recreate 'start;USR1;start;USR1;start' events image
step compose down stubborn
check down_one 'app running;image running;signal running' states
check down 0 status compose down
check ps_after_down 0 line_count compose ps -aq
check networks_after_down 0 line_count cli network ls -q --filter name=lifecycle
step compose up -d app
check data_after_down 'marks: /data/mark' marks
check down_volumes 0 status compose down -v
step compose up -d app signal
check data_after_down_volumes marks: marks
eventually unused_volume_removed start events signal
step compose down
check down_twice 0 status compose down -v
step compose up -d signal
eventually down_volumes_after_down start events signal
step compose up -d pool
step compose exec -T --index 1 pool touch /data/mark
check replicas_share_volume /data/mark compose exec -T --index 2 pool ls /data/mark
