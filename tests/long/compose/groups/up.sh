# shellcheck shell=bash disable=SC2016,SC2154
# The options of `up`, attached and detached.
check quiet_stdout 0 line_count compose up -d --no-deps web
check no_deps 'running: web' running
step compose up -d --scale web=3
check scale 'running: db web web web' running
step compose stop web
step compose start web
check start_keeps_scale 'running: db web web web' running
step compose up -d
check scale_is_reset 'running: db web' running
step compose up -d --scale web=0
check scale_to_zero 'db running' states
step compose --profile debug up -d
check profile 'running: db debug web' running
step compose up -d --remove-orphans
check inactive_profile_is_no_orphan 'running: db debug web' running
step compose stop
check stop_skips_inactive_profile 'running: debug' running
step compose down
check down_skips_inactive_profile 'running: debug' running
echo 'services: {db: {image: $IMAGE}}' >small.yaml
check orphan_warning 0 status matching orphan with_stderr compose -f small.yaml up -d
check orphans_stay 'running: db debug' running
step compose -f small.yaml up -d --remove-orphans
check remove_orphans 'running: db' running
check nothing_to_build 0 status compose up -d --build
step compose up -d --quiet-pull
step compose -f small.yaml down
check down_keeps_orphans 'running: web' running
step compose -p up down
check no_start 0 status compose up --no-start
check created 'db created;web created' states

compose_in_background up --no-color
eventually attached_logs 2 grep -c '| start' background.log
finish INT
check interrupt_status 130 echo "$finished"
check interrupt_stops 'db exited;web exited' states
check attached_until_exit 'job output' matching 'job output' compose up job
check attached_again 'job output' matching 'job output' compose up job
CODE=3 check attached_failure 0 status compose up job
CODE=4 check exit_code_from 4 status compose up --exit-code-from job job db
check exit_stops_others running: running
CODE=5 check abort_on_exit 5 status compose up --abort-on-container-exit job db
check conflicting_options 1 status compose up -d --exit-code-from job job
check missing_program 1 status compose up -d typo
check scale_unknown_service 1 status compose up -d --scale absent=2
step compose up -d stubborn
eventually stubborn_started start output_of stubborn
check stop_timeout 0 status compose stop -t 1 stubborn
step compose start stubborn
check restart_timeout 0 status compose restart -t 1 stubborn
check down_timeout 0 status compose --profile manual down -t 1
