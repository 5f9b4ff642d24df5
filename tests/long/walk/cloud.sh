# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The setting `cloud`: three managers behind 1:1 NAT and a load balancer, as in the guide. For each deploy,
# CI builds the image of `web` and sends it to one VM. A client requests a page ten times a second.

. tests/long/boards/lib/boards.sh
. tests/lib/nat.sh
. tests/long/walk/project.sh
. tests/long/walk/outages.sh
need_packages haproxy:haproxy

router=203.0.113.254
entry_addresses=("$router")
single_services=(db proxy)

# A repeated name is more likely.
declare -A steps=(
  [running]="up edit edit edit edit bad_release bad_release interrupted_release power_cut_in_release scale drain
    good_update bad_update slow_registry interrupted_update power_cut_in_update prune down stop move_project
    interrupted_move standby_again reboot reboot daemon_restart pause_in_job power_cut short_power_cut long_power_cut
    long_power_cut short_partition long_partition starved_node replace_vm two_vms_die backup backup restore rehearsal
    down_volumes failed_migration power_cut_in_backup"
  [stopped]="up start start edit reboot power_cut backup"
  [down]="up up pull_and_up edit prune reboot backup restore"
)

failover_seconds=30
add_standby="skep compose standby add $interval_option --failover-after ${failover_seconds}s"

# No request may fail after this time. A node that shuts down refuses its own clients.
traffic_checked_from_ms=0 is_traffic_interrupted=true stopping_node=
# The end of the last outage, if a node has had no replica of `web` since.
uneven_since=

print_compose_file() {
  cat <<YAML
volumes: {data: , uploads: , certificates: }
secrets: {token: {external: true}}
configs: {app: {file: ./app.conf}, proxy: {file: ./Caddyfile}}
x-service: &service
  restart: unless-stopped
  image: $registry/app
  environment: {EDIT: $edit}
  secrets: [token]
  healthcheck: {test: "wget -q -O /dev/null http://127.0.0.1/state", interval: 5s, start_period: 5m, start_interval: 1s}
services:
  db:
    <<: *service
    volumes: [data:/data, uploads:/uploads]
    configs: [{source: app, target: /app.conf}]
    ports: [8081:80]
  web:
    <<: *service
    image: shop-web
    pull_policy: never
    ports: [8080:80]
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}
  proxy:
    <<: *service
    volumes: [certificates:/certificates]
    configs: [{source: proxy, target: /app.conf}]
    ports: [8082:80]
YAML
}

node_address() { public_address "$1"; }

# The version of `web` is the edit from which CI has built it.
expected_state() {
  if [ "$1" = 8080 ]; then echo "version $3, edit $3, file $3"; else echo "version $2, edit $3, file $3"; fi
}

disconnect() { on_switch nft add element ip partition nodes "{ $(public_address "$1"), $(private_address "$1") }"; }
reconnect() { on_switch nft flush set ip partition nodes; }

# --- The cluster and its balancer ---

# The balancer and the registry run on the router, so a partition does not affect them.
create_partition_rules() {
  on_switch nft -f - <<'RULES'
table ip partition {
  set nodes { type ipv4_addr; }
  chain forward { type filter hook forward priority 0; ip saddr @nodes drop; ip daddr @nodes drop; }
}
RULES
}

start_balancer() {
  local n port
  {
    printf '%s\n' global '  nbthread 1' '  maxconn 500' defaults '  mode tcp' '  timeout connect 2s' '  timeout client 1h' \
      '  timeout server 1h' '  option redispatch 1' '  default-server check inter 1s rise 1 fall 2'
    for port in 8080 8081; do
      printf '%s\n' "listen port$port" "  bind $router:$port"
      for n in "${nodes[@]}"; do echo "  server pi$n $(public_address "$n"):$port"; done
    done
  } >"$swarm_dir/haproxy.cfg"
  observe haproxy.log on_switch haproxy -db -f "$swarm_dir/haproxy.cfg"
}

start_cluster() {
  local n
  prepare_nodes 3 "$SKEP"
  managers=("${nodes[@]}")
  home_create
  start_nat_router
  create_partition_rules
  start_name_server
  for n in "${nodes[@]}"; do create_vm "$n"; done
  swarm_init_behind_nat
  on 1 update --rebalance >/dev/null
  start_balancer
}

create_vm() {
  mkdir -p "$swarm_dir/$1/data"
  card_create "$1"
  start_node "$1"
}

# The balancer would hide a refused connection, so every other request goes to a node itself.
start_load() {
  local n addresses=()
  for n in "${nodes[@]}"; do addresses+=("$router" "$(public_address "$n")"); done
  observe requests-8080 on_switch python3 -S tests/long/boards/lib/http_probe.py 8080 "${addresses[@]}"
}

# --- Deploys ---

# Checks the repository out on another VM.
use_node() {
  home=$1
  write_files
}

# Prints the command that sends an image of `web` to the VM. CI builds a new one after each edit or restore.
#   usage: send_image good|crashing
send_image() {
  local archive=$swarm_dir/web-$edit-$edited_at-$1
  [ -e "$archive.tar" ] || build_image "$archive" shop-web:latest file "$edit" "$1"
  echo "skep image load -q -i $archive.tar"
}

release_command='skep compose up --wait --wait-timeout 300'

deploy() {
  choose_manager
  use_node "$chosen"
  chore "$(send_image good); $release_command"
}

deploy_project() {
  publish good
  deploy
  chore "$add_standby"
  find_holder
  start_load
}

# --- Checks ---

check_traffic() {
  local failed
  if $is_traffic_interrupted; then
    wait_for "requests to succeed again" requests_succeed 8080
    traffic_checked_from_ms=$(now_ms) is_traffic_interrupted=false
  elif [ -n "$stopping_node" ]; then
    wait_for "requests to succeed again" requests_succeed 8080
  fi
  failed=$(awk -v from="$traffic_checked_from_ms" -v stopping="$(public_address "$stopping_node")" \
    '$1 >= from && $4 != "ok" && $3 != stopping' "$swarm_dir/requests-8080")
  [ -z "$failed" ] || die "requests have failed:"$'\n'"$failed"
  [ -z "$stopping_node" ] || traffic_checked_from_ms=$(now_ms) stopping_node=
}

is_spread() { [ "$(nodes_of web)" = 'pi1 pi2 pi3' ]; }

wait_until_settled() {
  WAIT_SECONDS=180 POLL_SECONDS=1 poll is_spread || die "the replicas of web stay on $(nodes_of web)"
}

# Only an outage may disturb the spread. The walk continues while the leader restores it.
check_spread() {
  if is_spread; then
    uneven_since=
  elif $is_traffic_interrupted || [ -n "$stopping_node" ]; then
    uneven_since=$SECONDS
  elif [ -z "$uneven_since" ]; then
    die "the step has left the replicas of web on $(nodes_of web)"
  elif ((SECONDS > uneven_since + 120)); then
    wait_until_settled
    uneven_since=
  fi
}

check_addresses() {
  local n stored expected
  expected=$(for n in "${nodes[@]}"; do echo "pi$n $(public_address "$n") $(public_address "$n"):2377"; done)
  stored=$(api_of "$home" /nodes | jq -r '.[] | "\(.Description.Hostname) \(.Status.Addr) \(.ManagerStatus.Addr)"' | sort)
  [ "$stored" = "$expected" ] || die "the stored addresses are not the public ones:"$'\n'"$stored"
}

check_setting() {
  check_addresses
  find_holder
  [ "$state" = running ] || return 0
  check_spread
  check_traffic
}

# --- Steps ---

# Only the image changes, so the rollback leaves the previous edit. CI then deploys a fix.
step_bad_release() {
  ! user "$(send_image crashing); $release_command" || die "the deploy of a crashing image has succeeded"
  failed_update_at=$SECONDS
  check_service
  step_edit
}

# Someone cancels the CI job, and runs it again.
step_interrupted_release() {
  next_edit
  write_files
  user "$(send_image good); timeout --signal KILL $((1 + RANDOM % 8)) $release_command" || :
  deploy
}

# CI runs the job again while the VM is still off.
step_power_cut_in_release() {
  local start=$EPOCHSECONDS delay=$((RANDOM % 8)) job
  next_edit
  choose_victim
  user "$(send_image good); $release_command" &
  job=$!
  sleep $delay
  cut_power "$victim"
  allow_failover_loss "$start"
  wait $job || chore "$release_command"
  check_service
  check_data
  switch_on_nodes "$victim"
}

step_scale() {
  chore "skep service scale shop_web=$((4 + RANDOM % 3))"
  deploy
}

# The guide's way to reboot a VM.
step_drain() {
  choose_manager
  stopping_node=$chosen
  chore "skep node update --availability drain --move-volumes pi$chosen"
  shut_down "$chosen"
  switch_on_nodes "$chosen"
  chore "skep node update --availability active pi$chosen"
}

# A VM is gone for good, and a new one gets its name and address.
step_replace_vm() {
  local start=$EPOCHSECONDS
  choose_victim
  cut_power "$victim"
  allow_failover_loss "$start"
  wait_for_failover
  chore "skep node demote pi$victim; skep node rm pi$victim"
  card_destroy "$victim"
  create_vm "$victim"
  chore 'skep join-token manager'
  at_home "$victim" "$(grep -o 'skep .*join --token .*' <<<"$output")" >>"$log" 2>&1 || die "the new VM cannot join"
  wait_for_managers
  chore "$add_standby"
}

# The survivor has the data or its standby.
step_two_vms_die() {
  local start=$EPOCHSECONDS survivors n dead=()
  survivors=("pi$holder" "$(on "$home" volume standby ls --format '{{.Node}}')")
  n=${survivors[RANDOM % 2]}
  use_node "${n#pi}"
  interrupts_traffic
  for n in "${nodes[@]}"; do [ "$n" = "$home" ] || dead+=("$n"); done
  cut_power "${dead[@]}"
  [ "$home" = "$holder" ] || allow_loss $((start - lost_seconds_max)) "$EPOCHSECONDS"
  # The survivor refuses while it has not noticed the loss.
  WAIT_SECONDS=60 wait_for "the takeover" user 'skep takeover --force'
  WAIT_SECONDS=180 check_service
  check_data
  switch_on_nodes "${dead[@]}"
}
