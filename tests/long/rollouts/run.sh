#!/usr/bin/env bash
# Measures what good and bad releases cost the clients of the application in the site guide.
#   usage: sudo tests/long/rollouts/run.sh [RELEASE…]
#
# Three managers run the guide's own Compose file with PostgreSQL, and the default --monitor and
# --wait-timeout. A client inserts a row through the published port every 100 ms. No release may lose a
# row that the application has acknowledged. By default, all of these run:
#
#   no_change           the timer finds nothing to do, which shows the normal gap between acknowledgements
#   unhealthy_worker    a new worker never becomes healthy; the application must not notice
#   failed_migration    a migration fails halfway; the previous revision must serve its data again
#   unhealthy_app       the new application never becomes healthy; the site may be down for 90 s
#   start_first         a good release with `order: start-first` and no --restore-data; no request may fail
#   password_rotation   the guide's change of the database's password, with --env-file
#
# SKEP names a binary instead of a debug build. The client's logs go to target/long/rollouts/.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/lib/postgres.sh
. tests/long/lib/python.sh
. tests/long/lib/standby.sh
. tests/long/guides/lib/blocks.sh
need_packages /usr/bin/python3:python3
isolate "$@"
export LC_ALL=C

[ $# != 0 ] || set -- no_change unhealthy_worker failed_migration unhealthy_app start_first password_rotation

# The longest gap of an undisturbed application. It allows for a standby's round on a busy disk.
normal_gap_ms_max=2000
# The guide allows this downtime.
downtime_ms_max=90000
logs=target/long/rollouts
env_file=/etc/skep/shop.env
first_password=first-$RANDOM second_password=second-$RANDOM

# The number of the last revision that was sent.
revision=0
# The number, the application's release and the override file of the last revision that has worked.
applied_revision='' applied_release='' applied_overrides='services: {}'
table=() missed_targets=()

print_diagnostics() {
  api_of 1 '/skep/rollout?name=shop' | jq .
  on 1 stack ps --no-trunc shop
  on 1 volume standby ls
  on 1 check --cluster --strict
  print_table
}

# --- Images and folders ---

# The guide mounts no bind, so /shared is a directory of the image.
load_database_image() {
  install -d -m 777 "$swarm_dir/image/shared"
  load_postgres_image
}

build_base_layer() {
  install_python "$swarm_dir/base" "$postgres/bin/psql"
  cp tests/long/rollouts/app.py "$swarm_dir/base"
  tar -C "$swarm_dir/base" -cf "$swarm_dir/base.tar" .
}

# usage: write_archive RELEASE
write_archive() {
  local root=$swarm_dir/release-$revision
  mkdir "$root" "$folder/images"
  echo "$1" >"$root/release"
  BASE_LAYER=$swarm_dir/base.tar pack_image "$root" "registry.example.com/shop:$1" \
    '{"Cmd": ["python3", "/app.py"], "Env": ["PATH=/bin:/usr/bin:'"$postgres"'/bin"]}' \
    "$(api_of 1 /version | jq -r .Arch)"
  mv "$root.tar" "$folder/images/app.tar"
  rm -r "$root" "$root.parts"
}

# Prints a block with all differences between the guide and what the test runs.
substitute() {
  printf '%s\n' "${1/image: postgres:17/image: postgres:local$'\n'    pull_policy: never$'\n'    command: sh /server}"
}

# Replaces the folder with the next revision.   usage: write_revision RELEASE [OVERRIDES]
write_revision() {
  revision=$((revision + 1)) sent_release=$1 sent_overrides=${2:-$applied_overrides}
  rm -rf "$folder"
  mkdir "$folder"
  sed "s/revision: 1/revision: $revision/; s/shop:1/shop:$1/" <<<"$compose_file" >"$folder/compose.yaml"
  echo "$sent_overrides" >"$folder/compose.override.yaml"
  [ "$1" = "$applied_release" ] || write_archive "$1"
}

# --- The project ---

# Runs the command of the guide's timer on pi1, and prints its output with the elapsed seconds.
#   usage: apply_revision EXIT_STATUS [FLAG…]
apply_revision() {
  local code=0 start=$SECONDS line
  SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock exec_on 1 timeout 900 \
    "$SKEP" compose --env-file $env_file update --from "$folder" "${@:2}" 2>&1 </dev/null |
    while IFS= read -r line; do printf '%5d s  %s\n' $((SECONDS - start)) "$line"; done |
    tee "$swarm_dir/output" >&2 || code=$?
  [ $code = "$1" ] || die "the update exited with $code instead of $1"
  [ $code != 0 ] || applied_revision=$revision applied_release=$sent_release applied_overrides=$sent_overrides
}

# usage: assert_printed TEXT
assert_printed() { grep -qF -e "$1" "$swarm_dir/output" || die "the update did not print '$1'"; }

# Runs psql in the database's container. It needs no password for 127.0.0.1.   usage: run_psql ARGUMENT…
run_psql() { on 1 compose -p shop exec -T db psql -XqAtw "$@" </dev/null; }

accepts_password() { run_psql -d "host=db password=$1" -c 'SELECT 1' >/dev/null; }

running_tasks() { on 1 service ps --quiet --filter desired-state=running shop_app shop_db | sort; }

has_current_standby() { [ "$(on 1 volume standby ls --format '{{.State}}')" = Current ]; }

verify_project() {
  local n listing=$applied_revision
  [ "$revision" = "$applied_revision" ] || listing+=" ($revision failed)"
  for n in "${nodes[@]}"; do
    expect "pi$n lists revision $listing" "$listing" on "$n" compose ls --format '{{.Revision}}'
    expect "pi$n serves release $applied_release with its data" "release $applied_release, total 60" \
      on_switch curl -sS --max-time 10 "http://10.9.1.$n/"
  done
}

deploy_first_revision() {
  work=$swarm_dir folder=$swarm_dir/shop
  open_guide site
  take_block 'name: shop'
  compose_file=$block
  mkdir -p /etc/skep
  echo "$first_password" >/etc/skep/db_password
  echo "DB_PASSWORD_2=$second_password" >$env_file
  write_revision 1
  apply_revision 0 --restore-data
  verify_project
}

# --- The client ---

# The last 30 requests that have ended were acknowledged.
requests_succeed() { [ "$(tail -n 30 "$requests" | grep -c ' ok$')" = 30 ]; }

# usage: start_client LOG
start_client() {
  requests=$1
  rm -f "$swarm_dir/client.stop"
  on_switch python3 -S tests/long/rollouts/client.py "$swarm_dir/client.stop" "${nodes[@]/#/10.9.1.}" >"$requests" &
  client_pid=$!
  wait_for "the client's first rows" requests_succeed
}

stop_client() {
  wait_for "the client's rows after the release" requests_succeed
  touch "$swarm_dir/client.stop"
  wait "$client_pid"
}

# Sets $acknowledged, $lost, $failed and $gap_ms. The lost rows include those of earlier releases.
evaluate_requests() {
  awk '$5 == "ok" { print $4 }' "$requests" >>"$shared/acknowledged"
  run_psql -h 127.0.0.1 -c 'SELECT token FROM tokens' | sort >"$swarm_dir/stored"
  lost=$(sort "$shared/acknowledged" | comm -23 - "$swarm_dir/stored" | wc -l)
  acknowledged=$(grep -c ' ok$' "$requests")
  failed=$(($(wc -l <"$requests") - acknowledged))
  gap_ms=$(awk '$5 == "ok" { print $2 }' "$requests" | sort -n |
    awk 'NR > 1 && $1 - last > gap { gap = $1 - last } { last = $1 } END { print gap + 0 }')
  awk '$5 != "ok"' "$requests" | cut -d ' ' -f 5- | sort | uniq -c >&2
}

# --- Releases ---
#
# Each function may lower the limits `failed_max` and `gap_ms_max`.

release_no_change() {
  failed_max=0 gap_ms_max=$normal_gap_ms_max
  apply_revision $((revision != applied_revision)) --restore-data
  wait_for_copy
}

release_unhealthy_worker() {
  local tasks
  failed_max=0 gap_ms_max=$normal_gap_ms_max
  tasks=$(running_tasks)
  write_revision "$applied_release"
  # The worker has the application's health check, but no server.
  sed -n '/^  app:/,/^  db:/p' "$folder/compose.yaml" |
    sed '$d; s/^  app:/  worker:/; s/ports: .*/command: sleep 1d/' >"$swarm_dir/worker.yaml"
  sed -i "/^services:/r $swarm_dir/worker.yaml" "$folder/compose.yaml"
  apply_revision 1 --restore-data
  assert_printed 'its health check'
  expect "the application and the database have kept their tasks" "$tasks" running_tasks
  expect "the worker is gone" '' on 1 service ls --quiet --filter name=shop_worker
}

release_failed_migration() {
  write_revision half-migrated
  apply_revision 1 --restore-data
  assert_printed 'this statement has failed: SELECT 1 / 0'
}

release_unhealthy_app() {
  write_revision unhealthy
  apply_revision 1 --restore-data
  assert_printed 'its health check'
  assert_printed 'the prices are migrated'
}

release_start_first() {
  failed_max=0
  compose_file=$(sed '/^  app:/a\    deploy: {update_config: {order: start-first}}' <<<"$compose_file")
  write_revision 2
  apply_revision 0
}

release_password_rotation() {
  write_revision "$applied_release" "$(<tests/long/rollouts/rotation.yaml)"
  apply_revision 0 --restore-data
  accepts_password "$second_password" || die "the database refuses the new password"
  assert_refused 'password authentication failed' accepts_password "$first_password"
}

# usage: measure_release NAME
measure_release() {
  local failed_max='' gap_ms_max=$downtime_ms_max acknowledged lost failed gap_ms
  say "--- $1"
  WAIT_SECONDS=300 POLL_SECONDS=1 wait_for "a Current standby" has_current_standby
  start_client "$logs/$1.log"
  "release_$1"
  stop_client
  evaluate_requests
  table+=("$1" "$acknowledged" "$lost" "$failed" "$gap_ms")
  ((lost == 0)) || missed_targets+=("$1: $lost acknowledged writes are lost")
  ((failed <= ${failed_max:-$failed})) || missed_targets+=("$1: $failed requests have failed")
  ((gap_ms <= gap_ms_max)) || missed_targets+=("$1: the longest gap of $gap_ms ms exceeds $gap_ms_max ms")
  verify_project
}

print_table() { printf '%-18s %13s %6s %16s %16s\n' RELEASE ACKNOWLEDGED LOST 'FAILED REQUESTS' 'LONGEST GAP, MS' "${table[@]}"; }

for release; do declare -F "release_$release" >/dev/null || die "no release '$release': see the top of $script"; done
mkdir -p $logs
start_nodes 3
swarm_init manager manager
ip -n "${swarm_ns}b" addr add 10.9.1.100/24 dev br0
load_database_image
build_base_layer
deploy_first_revision
for release; do measure_release "$release"; done
[ ${#missed_targets[@]} = 0 ] || die "these targets were missed:$(printf '\n  %s' "${missed_targets[@]}")"
print_table
