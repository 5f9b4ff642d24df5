# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The setting `site`: three boards with identical cards, as in the guide, and the worker pi4 on a slow uplink,
# which runs `proxy`. A timer on each board applies the revisions in a repository. Apart from the checks and
# the nightly backup, nobody types a command.

. tests/long/lib/site.sh
. tests/long/walk/project.sh
. tests/long/walk/outages.sh
. tests/long/walk/uplink.sh

router=10.9.1.254
entry_addresses=("$floating_ip")
worker=4
padding_kib=128

# A repeated name is more likely.
declare -A steps=(
  [running]="good_revision good_revision good_revision bad_revision bad_revision damaged_revision slow_revision
    power_cut_in_revision power_cut_in_revision revision_without_uplink reboot daemon_restart pause_in_job power_cut
    short_power_cut long_power_cut short_partition long_partition starved_node replace_board replace_board
    read_only_card uplink_outage new_uplink_address worker_power_cut worker_boots_offline backup prune"
)

if $uses_defaults; then
  failover_seconds=120 timer_seconds=60 heartbeat_seconds=60 standby_interval=1m
  steps[running]+=" idle_worker"
else
  failover_seconds=30 timer_seconds=5 heartbeat_seconds=5 standby_interval=5s replace_after=15
fi

# The timer's folder may have a revision that has failed.
before_backup='mkdir -p ../current; cd ../current; skep compose checkout --force -o . shop; '

# The newest revision in the repository, and the one that runs.
revision=0 applied_revision=0

# usage: print_compose_file VERSION EDIT
print_compose_file() {
  cat <<YAML
name: shop
x-skep: {revision: $revision}
volumes:
  data:
    x-skep:
      standby: {interval: $standby_interval, failover_after: ${failover_seconds}s}
  uploads:
secrets: {token: {external: true}}
configs: {app: {file: ./app.conf}}
x-service: &service
  restart: unless-stopped
  image: $registry/app:$1
  environment: {EDIT: $2}
  secrets: [token]
  configs: [{source: app, target: /app.conf}]
  healthcheck: {test: "wget -q -O /dev/null http://127.0.0.1/state", start_period: 5m, start_interval: 1s}
  deploy: {placement: {constraints: [node.role == manager]}}
services:
  db:
    <<: *service
    volumes: [data:/data, uploads:/uploads]
    ports: [8081:80]
  web:
    <<: *service
    ports: [8080:80]
  proxy:
    <<: *service
    deploy: {placement: {constraints: [node.role == worker]}}
    ports: [8082:80]
YAML
}

use_node() { home=$1; }

fetch_from() {
  if [ "$1" = $worker ]; then
    in_netns $worker curl -sf --max-time 10 "192.168.8.2:$2/$3"
  else
    on_switch curl -sf --max-time 10 "10.9.1.$1:$2/$3"
  fi
}

# --- Boards and their timers ---

# Applies the image's folder, and then a copy of the repository.   usage: run_timer NODE
run_timer() {
  local update="skep compose update --restore-data $monitor_option --from"
  cgroup_enter "$1"
  touch "$swarm_dir/$1/timer-started"
  while :; do
    echo "--- $(date +%T)"
    at_home "$1" "$update $swarm_dir/repository/1 || :
      diff -r $swarm_dir/repository/newest/ shop >/dev/null || { rm -rf shop; cp -r $swarm_dir/repository/newest/ shop; }
      $update shop" || echo "--- status $? at $(date +%T)"
    echo "$EPOCHSECONDS" >>"$swarm_dir/$1/timer-runs"
    sleep $timer_seconds
  done
}

# The timer is in the board's cgroup, so that a power cut ends it.
start_timer() {
  rm -f "$swarm_dir/$1/timer-started"
  run_timer "$1" >>"$logs/pi$1-timer.log" 2>&1 </dev/null &
  disown
  wait_for "the timer of pi$1" test -e "$swarm_dir/$1/timer-started"
}

start_daemon() {
  set_daemon_options "$1"
  [ "$1" != $worker ] || swarm_options=()
  machine_start "$1"
}

start_node() {
  card_mount "$1"
  if [ "$1" = $worker ]; then uplink_network "$1"; else machine_network "$1"; fi
  start_daemon "$1"
  if [ "$1" = $worker ]; then join_worker; elif ((revision > 0)); then start_timer "$1"; fi
}

# The worker runs this at every boot. It must succeed, also without the uplink.
join_worker() {
  on $worker join --retry "@$swarm_dir/join-command" >>"$log" 2>&1 || die "join --retry has failed on the worker"
}

install_board() {
  insert_fresh_card "$1"
  set_clock_offset "$1" 0
  start_node "$1"
}

start_cluster() {
  local n
  prepare_site 4
  start_uplink
  for n in "${managers[@]}"; do install_board "$n"; done
  WAIT_SECONDS=180 POLL_SECONDS=0.5 wait_for "the site to form" has_three_ready_managers
  on 1 update --floating-ip "$floating_ip" --dispatcher-heartbeat "${heartbeat_seconds}s" >/dev/null
  on 1 join-token worker >"$swarm_dir/join-command"
  nodes+=("$worker")
  install_board $worker
}

stop_setting() { stop_uplink; }

# --- Revisions ---

# Commits the next revision, with the newest image.   usage: commit_revision [damaged]
commit_revision() {
  local folder=$swarm_dir/repository/$((++revision))
  edit_count=$((edit_count + 1))
  mkdir -p "$folder"
  print_compose_file "$published" $edit_count >"$folder/compose.yaml"
  echo $edit_count >"$folder/app.conf"
  (cd "$folder" && sha256sum app.conf compose.yaml >SHA256SUMS)
  [ $# = 0 ] || sed -i '/^  web:/,$d' "$folder/compose.yaml"
  ln -sfT "$revision" "$swarm_dir/repository/newest.new"
  mv -T "$swarm_dir/repository/newest"{.new,}
  note "revision $revision has version $published"
}

# usage: publish_revision good|broken
publish_revision() {
  publish "$1" $((published + 1))
  commit_revision
}

lists_revision() { [ "$(on "$home" compose ls --format '{{.Revision}}')" = "$1" ]; }

wait_for_listing() {
  WAIT_SECONDS=900 POLL_SECONDS=1 poll lists_revision "$1" ||
    die "expected the revision '$1', but found: $(on "$home" compose ls --format '{{.Revision}}')"
}

wait_for_revision() {
  wait_for_listing "$revision"
  applied_revision=$revision serving=$published edit=$edit_count expected_problem=
}

wait_for_rollback() {
  wait_for_listing "$applied_revision ($revision failed)"
  expected_problem="evision $revision"
}

has_timer_run() { [ "$(wc -l <"$swarm_dir/$1/timer-runs")" -ge "$2" ]; }

# Waits for a whole run of a board's timer.
wait_for_timer() {
  WAIT_SECONDS=300 wait_for "the timer of pi$1" has_timer_run "$1" $(($(wc -l <"$swarm_dir/$1/timer-runs") + 2))
}

# The worker gets the large first layer before it is installed.
deploy_project() {
  local n
  publish_revision good
  for n in "${managers[@]}"; do start_timer "$n"; done
  wait_for_revision
  limit_uplink
  check_strict
  find_holder
}

check_setting() {
  find_holder
  [ "$(on "$home" node ls -q | wc -l)" = 4 ] || die "the cluster does not have four nodes"
  [[ $(on "$home" compose ls --format '{{.Revision}}') = "$applied_revision"?( *) ]] || die "revision $applied_revision is gone"
}

# --- Steps ---

step_good_revision() {
  publish_revision good
  wait_for_revision
}

step_bad_revision() {
  publish_revision broken
  wait_for_rollback
}

step_slow_revision() {
  publish good $((published + 1))
  stall_registry $((timer_seconds + 15))
  commit_revision
  wait_for_revision
}

# A damaged folder is reported, and changes nothing. The next revision replaces it.
step_damaged_revision() {
  local before
  before=$(containers)
  commit_revision damaged
  wait_for_listing "$applied_revision ($revision refused)"
  wait_for_report "evision $revision was refused"
  [ "$(containers)" = "$before" ] || die "a damaged revision has changed the containers"
  step_good_revision
}

has_attempt_begun() { [[ $(on "$home" compose ls --format '{{.Revision}}') = *"$revision"* ]]; }

# One board or the whole site loses power for a moment. The rollout goes on, or is rolled back and tried again.
step_power_cut_in_revision() {
  local kinds=(good broken)
  publish_revision "${kinds[RANDOM % 2]}"
  WAIT_SECONDS=300 wait_for "the attempt" has_attempt_begun
  sleep $((RANDOM % 15))
  if ((RANDOM % 2)); then step_power_cut; else step_short_power_cut; fi
  allow_downgrade
  if $is_published_broken; then wait_for_rollback; else wait_for_revision; fi
}

worker_is() { [ "$(on "$home" node ls --filter name=pi$worker --format '{{.Status}}')" = "$1" ]; }

wait_for_worker() { WAIT_SECONDS=300 POLL_SECONDS=1 wait_for "the worker to be $1" worker_is "$1"; }

# The revision arrives just after the uplink has failed, and works once that is back.
step_revision_without_uplink() {
  uplink_down
  publish_revision good
  allow_downgrade
  wait_for_worker Down
  wait_for_timer "$home"
  uplink_up
  wait_for_revision
}

# --- Replacements ---

has_lost_node() { [[ $(on "$home" node ls -q) != *"$1"* ]]; }

# A spare card replaces the victim's. Another board's database must keep running.   usage: replace_victim OUTAGE_START
replace_victim() {
  local before old_id
  before=$(database_task)
  old_id=$(on "$home" node inspect --format '{{.ID}}' "pi$victim")
  cut_power "$victim"
  allow_failover_loss "$1"
  card_destroy "$victim"
  install_board "$victim"
  WAIT_SECONDS=$((${replace_after:-300} + 300)) POLL_SECONDS=1 wait_for "the removal of the old card" has_lost_node "$old_id"
  wait_for_managers
  [[ $victim = "$holder" || $(database_task) = "$before" ]] || die "the replacement has restarted the database"
}

step_replace_board() {
  choose_victim
  replace_victim "$EPOCHSECONDS"
}

# Linux makes a card read-only after an error. The data leaves it without a command.
step_read_only_card() {
  local start=$EPOCHSECONDS
  choose_victim
  mount -o remount,errors=remount-ro,abort "$swarm_dir/$victim/data"
  wait_for_report "pi$victim"
  [ "$victim" != "$holder" ] || WAIT_SECONDS=$((failover_seconds + 180)) wait_for "the failover" has_data_left_victim
  replace_victim "$start"
}

has_data_left_victim() { [ "$(nodes_of db)" != "pi$victim" ] && fetch 8081 cgi-bin/rows; }

# --- The worker ---

worker_containers() { containers | grep "^pi$worker "; }

worker_serves_itself() { fetch_from $worker 8082 state; }

worker_reports_no_manager() { [[ $(on $worker info 2>&1) = *'without a leading manager since'* ]]; }

# The worker keeps its task, however long the outage is.
step_uplink_outage() {
  local before
  before=$(worker_containers)
  uplink_down
  if ((RANDOM % 2)); then
    wait_for_worker Down
    WAIT_SECONDS=180 POLL_SECONDS=1 wait_for "the worker to report its lost manager" worker_reports_no_manager
  else
    sleep $((1 + RANDOM % 20))
  fi
  worker_serves_itself >/dev/null || die "the worker does not serve its own task without the uplink"
  uplink_up
  wait_for_worker Ready
  check_service
  [ "$(worker_containers)" = "$before" ] || note "the worker's task was replaced"
}

step_new_uplink_address() {
  local before
  before=$(worker_containers)
  renew_uplink_address
  check_service
  [ "$(worker_containers)" = "$before" ] || die "a new address of the router has restarted the worker's task"
}

step_worker_power_cut() {
  cut_power $worker
  start_node $worker
}

step_worker_boots_offline() {
  uplink_down
  step_worker_power_cut
  wait_for "the worker to restart its task without a manager" worker_serves_itself
  uplink_up
  wait_for_worker Ready
}

# The connections of the last step close within two minutes. The cron jobs of three boards then add up
# to one cluster check in 100 s.
step_idle_worker() {
  local seconds start sent written
  sleep 130
  card_sync $worker
  sent=$(uplink_bytes) written=$(card_written_bytes $worker)
  start=$SECONDS
  for _ in 1 2; do
    chore 'skep check --cluster --strict'
    sleep 97
  done
  seconds=$((SECONDS - start))
  card_sync $worker
  sent=$((($(uplink_bytes) - sent) * 86400 / seconds)) written=$(($(card_written_bytes $worker) - written))
  note "the idle worker exchanges $sent bytes a day"
  ((sent <= 10000000)) || die "the idle worker exchanges more than 10 MB a day"
  ((written == 0)) || die "the idle worker has written $written bytes"
}
