# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests unattended.md with cron. A server on the router stands in for both kinds of service.

# shellcheck disable=SC2034 # substitute reads it.
receiver=http://$router:8080

count_reports() { grep -cE -e "$1" "$work/reports" || :; }

# usage: await_report DESCRIPTION PATTERN
await_report() {
  WAIT_SECONDS=180 POLL_SECONDS=1 poll grep -qE -e "$2" "$work/reports" || die "$1: got only: $(<"$work/reports")"
  say "ok: $1"
}

run_check_job() { as root@pi1 "$(as root@pi1 'grep -o "report .* check .*" /etc/cron.d/skep')"; }

passes_strict_check() { skep_on pi1 check --cluster --strict >&2 && echo yes; }

test_unattended() {
  local site=http://${addresses[pi1]}:8000/
  python3 tests/long/guides/lib/receiver.py "$router" 8080 >>"$work/reports" 2>"$work/receiver.log" &
  server_pids+=($!)
  form_cluster
  deploy_shop
  push_nginx 'A newer nginx'

  open_guide unattended
  run_block root@pi1 'standby add'
  run_block root@pi1 --dry-run
  save_block root@pi1 /usr/local/sbin/report 'status=$?'
  save_block root@pi1 /etc/cron.d/skep 'PATH='
  run_block root@pi1 'chmod +x'
  expect "the test alert arrives" 1 count_reports '^/CHECK/1 '
  as root@pi1 'echo >/etc/crontab && cron'
  await_report "cron reports a healthy cluster" '^/CHECK/0 '
  await_report "cron reports the update" '^/UPDATE/0 .*web'
  expect "the site has the new image" 'A newer nginx' fetch "$site"

  push_nginx 'A broken nginx' /bin/false
  await_report "cron reports the failed update" '^/UPDATE/1 .*have their previous images'
  # shellcheck disable=SC2016 # The machine's shell expands the command.
  as root@pi1 'kill "$(cat /run/crond.pid)"'
  eventually "the site has the previous image" 'A newer nginx' fetch "$site"
  # The other guides expect the original.
  push_nginx
  skep_on pi1 compose -p shop update

  save_block root@pi1 /usr/local/sbin/report 'marker='
  eventually "the cluster is healthy" yes passes_strict_check
  : >"$work/reports"
  run_check_job
  expect "a healthy cluster sends no message" 0 count_reports .
  power_off pi3
  eventually "pi3 is down" Down status_of pi1 pi3
  run_check_job
  run_check_job
  expect "a dead node sends one message" 1 count_reports 'pi1: failed .*FAILED .*pi3'
  power_on pi3
  start_daemon pi3
  eventually "the cluster is healthy again" yes passes_strict_check
  run_check_job
  run_check_job
  expect "its return sends one message" 1 count_reports 'pi1: works again'
}
