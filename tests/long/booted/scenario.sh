# shellcheck shell=bash disable=SC2154,SC2016 # run.sh sets the shared variables. The machines expand commands.
# The steps of the stage, in order. The project shop keeps PostgreSQL on the USB disk, and the service
# site, which needs no disk, runs on both machines.

# shellcheck disable=SC2034 # run.sh reads it.
steps=(install_previous_release upgrade_cluster deploy_on_usb restart_daemon stay_idle reconnect_disk
  shut_down_and_take_over return_without_disk cut_power_of_both update_from_cron)
receiver=http://$router:8080
writer_pid=

# Prints a block with all differences between the guides and what the test runs.
substitute() {
  local text=${1//\~\/shop//mnt/ssd/shop}
  text=${text//\/home\/pi\/shop//mnt/ssd/shop}
  text=${text//'https://hc.example.net'/$receiver}
  # The update runs once, in two minutes. A second run would only wait for the first.
  printf '%s\n' "${text//'32 4 * * * root'/$(date --utc --date '2 minutes' '+%-M %-H') * * * root}"
}

# usage: query MACHINE PSQL_OPTION…
query() { PGPASSWORD=$password PGCONNECT_TIMEOUT=20 psql -h "${addresses[$1]}" -U postgres -XqAt "${@:2}"; }

count_acknowledged() { wc -l <"$work/acknowledged"; }

has_acknowledged() { [ "$(count_acknowledged)" -ge "$1" ]; }

# Inserts rows through a machine until the connection ends. psql prints each row after its commit.
start_writer() {
  local before
  before=$(count_acknowledged)
  PGPASSWORD=$password psql -h "${addresses[$1]}" -U postgres -XqAt >>"$work/acknowledged" 2>/dev/null \
    <<<'INSERT INTO orders VALUES (gen_random_uuid()) RETURNING item \watch 0.3' &
  writer_pid=$!
  wait_for "acknowledged rows" has_acknowledged $((before + 30))
}

stop_writer() {
  [ -n "$writer_pid" ] || return 0
  kill "$writer_pid" 2>/dev/null || :
  wait "$writer_pid" || :
  writer_pid=
}

check_rows() {
  in_time "the database responds on $1" 1 query "$1" -c 'SELECT 1'
  query "$1" -c 'SELECT item FROM orders' | sort >"$work/stored"
  expect "it has all $(count_acknowledged) acknowledged rows" '' \
    comm -23 <(grep . "$work/acknowledged" | sort) "$work/stored"
}

standby_state() { skep_on "$1" volume standby ls --format '{{.State}}{{.Problem}}'; }

container_pids() { for name in pi1 pi2; do as "root@$name" 'pgrep -o nginx'; done; }

# Prints how many machines run the binary of a release folder.
count_running() {
  local sum name
  sum=$(sha256sum <"$(echo "$1"/skep-*-x86_64)")
  for name in pi1 pi2; do
    as "root@$name" 'sha256sum <"/proc/$(systemctl show --value --property MainPID skep)/exe"'
  done | grep -cFx "$sum" || :
}

install_previous_release() {
  local name
  push_nginx
  push_postgres
  : >"$work/acknowledged"
  new_disks pi1
  new_disks pi2
  boot pi1 pi2
  for name in pi1 pi2; do
    tar -C "$PREVIOUS" -c . | as "pi@$name" 'mkdir previous && tar -xmC previous'
    as "root@$name" "mkdir /etc/skep && cat >/etc/skep/daemon.json" <<<"{\"registry-mirrors\": [\"http://$mirror\"]}"
    open_guide storage
    take_block LABEL=ssd
    as "root@$name" 'cat >>/etc/fstab && systemctl daemon-reload && mount /mnt/ssd' <<<"$block"
    save_block "root@$name" /etc/udev/rules.d/99-ssd.rules ID_FS_LABEL
    as "pi@$name" 'cd previous && sudo sh install.sh .' </dev/null >"$work/install.log" 2>&1 ||
      die "install.sh failed: $(<"$work/install.log")"
  done
  open_guide two-machines
  run_block pi@pi1 'skep init'
  output=$(grep 'skep join --token' <<<"$output" | tail -n 1) join_as_printed pi2
  skep_on pi1 service create --quiet --name site --mode global --publish mode=host,published=8000,target=80 nginx:alpine
}

# Closes the terminal of an upgrade when it turns to a node.   usage: upgrade_and_hang_up FOLDER NUMBER
upgrade_and_hang_up() {
  local terminal
  : >"$work/upgrade.log"
  ssh_to pi@pi1 -tt "sudo skep upgrade --cluster $1" </dev/null >"$work/upgrade.log" 2>&1 &
  terminal=$!
  WAIT_SECONDS=300 poll grep -F "($2 of 2)" "$work/upgrade.log" || die "the upgrade has stopped: $(<"$work/upgrade.log")"
  pkill -KILL -P "$terminal"
  wait "$terminal" || :
}

upgrade_cluster() {
  local pids
  pids=$(container_pids)
  tar -C "$RELEASE" -c . | as pi@pi1 'mkdir release && tar -xmC release'
  upgrade_and_hang_up release 2
  as pi@pi1 'sudo skep upgrade --cluster release' </dev/null
  expect "a second run completes what the command of 0.10.0 has begun" 2 count_running "$RELEASE"

  upgrade_and_hang_up previous 1
  in_time "this release's command rolls both nodes back without its terminal" 2 count_running "$PREVIOUS"
  as pi@pi1 'sudo skep upgrade --cluster release' </dev/null
  expect "one run upgrades both nodes" 2 count_running "$RELEASE"
  expect "no container has restarted" "$pids" container_pids
  for name in pi1 pi2; do expect "dpkg has the files on $name" '' as "root@$name" 'dpkg --verify skep'; done
  skep_on pi1 upgrade --finalize
}

deploy_on_usb() {
  open_guide two-machines
  save_block pi@pi1 /mnt/ssd/shop/compose.yaml 'image: postgres'
  as pi@pi1 'cat >/mnt/ssd/shop/compose.override.yaml' <<<'services: {db: {ports: ["5432:5432"]}}'
  # Unlike the official image, the test's does not start as root to change the owner.
  as root@pi1 'install -d -o 999 /mnt/ssd/shop/data'
  run_block pi@pi1 'CREATE TABLE'
  password=$(as pi@pi1 'cut -d= -f2 /mnt/ssd/shop/.env')
  in_time "the standby is current" Current standby_state pi1
}

restart_daemon() {
  local cursor pids
  pids=$(container_pids)
  cursor=$(as root@pi1 'journalctl --lines 0 --show-cursor' | sed -n 's/^-- cursor: //p')
  as root@pi1 'systemctl restart skep'
  expect "systemd has no complaint" '' as root@pi1 "journalctl --quiet --after-cursor '$cursor' --priority warning _PID=1"
  expect "no container has restarted" "$pids" container_pids
  in_time "the cluster is healthy" yes is_healthy pi1
}

# Prints the bytes that skep's processes have written to disks.
bytes_written() {
  for name in pi1 pi2; do
    as "root@$name" 'for pid in $(pgrep -f "^[^ ]*skep (daemon|proxy|shim)"); do grep ^write_bytes /proc/$pid/io; done'
  done
}

# PostgreSQL writes checkpoints by itself, so it is stopped. Two rounds then copy its last writes.
stay_idle() {
  local before
  skep_on pi1 compose -p shop stop
  sleep 150
  before=$(bytes_written)
  [ -n "$before" ] || die "found no process of skep"
  sleep 130
  expect "two idle rounds write nothing" "$before" bytes_written
  skep_on pi1 compose -p shop start
}

reconnect_disk() {
  local device='findmnt --noheadings --output SOURCE /mnt/ssd' before
  check_rows pi1
  start_writer pi1
  stop_writer
  before=$(as root@pi1 "$device")
  unplug pi1
  in_time "the idle database stops" 0/1 replicas_of pi1 shop_db
  plug pi1
  check_rows pi1
  say "the disk was $before, and is $(as root@pi1 "$device")"
  start_writer pi1
  stop_writer
  in_time "the cluster is healthy" yes is_healthy pi1
}

shut_down_and_take_over() {
  start_writer pi1
  shut_down pi1
  stop_writer
  open_guide two-machines
  # The status is 1 if the emulated database needs more than 30 s to start.
  try_block pi@pi2 'takeover    #' y || printed 'has not started'
  printed 'It is complete'
  run_block pi@pi2 'compose checkout'
  printed honey
  check_rows pi2
}

return_without_disk() {
  power_on pi1
  await_login pi1
  in_time "pi1 serves the site" 'Welcome to nginx!' fetch "http://${addresses[pi1]}:8000/"
  expect "the daemon has not waited for the disk" yes as root@pi1 '
    started=$(systemctl show --value --property InactiveExitTimestampMonotonic skep)
    journalctl --boot --output short-monotonic --grep "Timed out waiting for device" |
      awk -F "[][]" -v started="$started" "\$2 + 0 > 0 && \$2 * 1e6 < started { late = 1 } END { print late ? \"no\" : \"yes\" }"'
  in_time "systemd has given up on the disk" '' as root@pi1 'systemctl list-jobs --no-legend | grep ssd || :'
  expect "the mount point is still empty" '' as root@pi1 'ls -A /mnt/ssd'
  plug pi1
  in_time "pi1 is the standby" Current standby_state pi2
  in_time "pi1 keeps its old files" 1 as pi@pi1 'ls /mnt/ssd/shop | grep -c ^data.replaced-'
  in_time "the cluster is healthy" yes is_healthy pi2
}

cut_power_of_both() {
  start_writer pi2
  cut_power pi1 pi2
  stop_writer
  boot pi1 pi2
  check_rows pi2
  in_time "the cluster is healthy" yes is_healthy pi2
}

update_from_cron() {
  python3 tests/long/guides/lib/receiver.py "$router" 8080 >"$work/reports" 2>"$work/receiver.log" &
  server_pids+=($!)
  mkdir -p "$work/images/postgres"
  touch "$work/images/postgres/newer"
  push_postgres
  open_guide unattended
  save_block root@pi2 /usr/local/sbin/report 'status=$?'
  as root@pi2 'chmod +x /usr/local/sbin/report'
  save_block root@pi2 /etc/cron.d/skep 'PATH='
  WAIT_SECONDS=600 wait_for "the report of the update" grep ^/UPDATE/ "$work/reports"
  grep '^/UPDATE/0 .*Updated service' "$work/reports" || die "the update has failed: $(<"$work/reports")"
  skep_on pi2 compose -p shop exec -T db sh -c '[ -e /newer ]' || die "the database has its old image: $(<"$work/reports")"
  check_rows pi2
  in_time "the cluster is healthy" yes is_healthy pi2
}
