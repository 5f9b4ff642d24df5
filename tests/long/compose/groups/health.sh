# shellcheck shell=bash disable=SC2016
# Health checks and depends_on.
mkdir data
health() { compose ps -a --format '{{.State}},{{.Health}}' "$1"; }
check wait 0 status compose up --wait app
eventually start_order 'db-start;migrate;app-start' cat data/events
check dependency_states 'app running;db running;migrate exited' states
check healthy running,healthy health db
: >data/events
step compose up -d app
check job_runs_again 1 line_count cat data/events
: >data/events
step compose stop
check stop_order 'app-TERM;db-TERM' cat data/events
: >data/events
step compose start app
eventually order_of_start 'db-start;*app-start' cat data/events
: >data/events
step compose restart db
eventually restart_dependents 'app-TERM;app-start;db-TERM;db-start' sort data/events
: >data/events
step compose down
check down_order 'app-TERM;db-TERM' cat data/events

check failed_dependency 1 status compose up -d after-broken
check dependent_not_started running: running
check optional_dependency 0 status compose up -d optional
check reaches_itself 0 status compose up --wait self
step compose up -d inherited disabled
eventually image_check running,healthy health inherited
check disabled_check running, health disabled
check up_does_not_wait_for_health 0 status compose up -d starting
check starting running,starting health starting
eventually reachable_while_starting app inside disabled 'timeout 5 wget -qO- starting'
check wait_timeout 1 status compose up --wait --wait-timeout 1 starting
check wait_for_unhealthy 1 status compose up --wait sick
eventually unhealthy running,unhealthy health sick
eventually unhealthy_is_reachable 'app;app;app' from_each_host 8082
check unhealthy_dependency 1 status compose up -d after-sick
step inside sick 'touch /tmp/well'
eventually recovers running,healthy health sick
check never_killed start output_of sick
eventually no_zombies 0 inside inherited 'ps -o stat | grep Z | wc -l'
