# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The project ~/shop, its user and its client. `db` keeps rows in `data` and has a second volume, `proxy`
# has only a configuration file, and `web` has no data. They publish the ports 8081, 8082 and 8080.
#
# The file of a setting sources this after its boards. It may replace the hooks below, and defines:
#
#   router            the switch's address, at which the registry listens
#   entry_addresses   the addresses to which the client sends its rows
#   single_services   the services that a move must keep together
#   steps             the steps that are possible in each state of the project
#   start_cluster     starts the nodes as a cluster
#   deploy_project    deploys version 1, with a standby
#   check_setting     checks what holds only in this setting

. tests/long/walk/images.sh
need_packages dnsmasq:dnsmasq-base
mkdir -p target/long

if [ "${DEFAULTS:-}" = 1 ]; then
  uses_defaults=true store=postgres interval_option='' monitor_option=''
  # A failover may lose the writes of this period.
  lost_seconds_max=90
else
  uses_defaults=false store=file interval_option='--interval 5s' monitor_option='--monitor 2'
  lost_seconds_max=30 CARD=${CARD:-fast}
fi

# What the checks expect. `home` is the node on which the user types, and `holder` has the data.
state=running serving=1 edit=0 edit_count=0 edited_at=0 home=1 holder=1
# The nodes that have the user's folder.
folders=([1]=1)

# --- Hooks ---

node_address() { echo "10.9.1.$1"; }

# Switches a node on.
start_node() { board_on "$1"; }

# Starts the daemon of a node that is on.
start_daemon() { machine_start "$1"; }

# Drop and pass the traffic between a node and the others. The node keeps its carrier.
disconnect() { switch_link set "p$1" nomaster; }
reconnect() { switch_link set "p$1" master br0; }

# Fetches a page through a node.   usage: fetch_from NODE PORT PATH
fetch_from() { on_switch curl -sf --max-time 5 "$(node_address "$1"):$2/$3"; }

# Prints what a service reports about itself.   usage: expected_state PORT VERSION EDIT
expected_state() { echo "version $2, edit $3, file $3"; }

# Deploys the user's folder.
deploy() { chore 'skep compose up -d'; }

# Prints the directory with the rows of the project `verify`.
verify_directory() { on "$home" volume inspect --format '{{.Mountpoint}}' verify_data; }

# Waits until the leader has no task left to move.
wait_until_settled() { :; }

# Undoes what start_cluster has set up, apart from nodes and background jobs.
stop_setting() { :; }

# --- The user ---

# Runs a command in the project's folder, and keeps its output in $output.   usage: user COMMAND
user() {
  local status=0 start
  start=$(date +%T)
  output=$(at_home "$home" "mkdir -p shop; cd shop; exec timeout --foreground 900 bash -ec ${1@Q}" 2>&1 </dev/null) || status=$?
  printf '%s pi%s$ %s\n%s\n[status %s]\n' "$start" "$home" "$1" "$output" "$status" >>"$log"
  return "$status"
}

# Like `user`, for a command that must succeed.
chore() { user "$1" || die "'$1' has failed on pi$home: $output"; }

# Records a detail of a step.
note() { say "   $*" 2>&1 | tee -a "$log" >&2; }

# Writes the current edit. The setting defines print_compose_file.
write_files() {
  chore "echo $edit | tee app.conf >Caddyfile; echo mine >notes.txt; cat >compose.yaml <<'YAML'
$(print_compose_file)
YAML
sync . app.conf Caddyfile notes.txt compose.yaml"
}

# --- Starting and stopping ---

# usage: start_project LOG_DIRECTORY
start_project() {
  logs=$1 log=$1/commands.log
  rm -rf "$logs"
  mkdir -p "$logs"
  start_cluster
  on_switch ip link set lo up
  start_registry
  secret=$(openssl rand -hex 16)
  echo "$secret" | on 1 secret create token - >/dev/null
  deploy_project
}

stop_services() {
  [ -z "${backup_disk:-}" ] || umount --quiet "$backup_disk"
  stop_setting
}

print_diagnostics() {
  local n
  for n in "${nodes[@]}"; do
    card_reset_dirty_limit "$n"
    cp "$swarm_dir/$n/log" "$logs/pi$n.log"
  done
  for n in "$home" "${managers[@]}"; do
    on "$n" node ls || continue
    on "$n" stack ps --no-trunc shop
    on "$n" volume standby ls
    on "$n" check --cluster --strict
    break
  done 2>&1 | tee "$logs/cluster.log"
  say "FAILED at $(date +%T) in step ${number:-0}; the logs are in $logs"
}

# --- The client ---

# usage: fetch PORT PATH
fetch() { fetch_from "$home" "$@"; }

# Each line of $acknowledged has a row, and the times at which its request ended and began. The row was
# stored between the two: a request to a node that dies may end long after its response.
run_writer() {
  local row address start
  for ((row = 1; ; row++)); do
    address=${entry_addresses[row % ${#entry_addresses[@]}]} start=$EPOCHSECONDS
    if [ "$(on_switch curl -sf --max-time 2 "$address:8081/cgi-bin/add?$row")" = stored ]; then
      echo "$row $EPOCHSECONDS $start" >>"$acknowledged"
    fi
    sleep 0.2
  done
}

start_writer() {
  acknowledged=$swarm_dir/acknowledged
  : >"$acknowledged"
  observe writer-errors run_writer
}
