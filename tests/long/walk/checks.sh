# shellcheck shell=bash disable=SC2154 # The files of the walk share their variables.
# The guarantees that must hold after each step of the walk.

failed_update_at=
# The text of a problem that the strict check must report, because its cause remains.
expected_problem=
# The period whose rows the current step may lose.
loss_from=0 loss_until=0
# The lines of /data/faults that a rollback may have caused.
allowed_downgrades=()

# --- Services ---

# Every node that is switched on serves each port, with the expected version and edit.
serves_expected() {
  local n port
  for n in "${nodes[@]}"; do
    board_is_on "$n" || continue
    for port in 8080 8081 8082; do
      output="$(fetch_from "$n" $port state || echo no response) from port $port of pi$n"
      [[ $output = "$(expected_state $port "$serving" "$edit") from "* ]] || return 1
    done
  done
}

# curl exits with 7 if the connection is refused.
refuses_connections() {
  local n port status
  for n in "${nodes[@]}"; do
    board_is_on "$n" || continue
    for port in 8080 8081 8082; do
      status=0
      fetch_from "$n" $port state || status=$?
      [ $status != 0 ] || die "the project is $state, but port $port of pi$n still serves"
      output="port $port of pi$n is open"
      [ $status = 7 ] || return 1
    done
  done
}

# usage: [WAIT_SECONDS=N] check_service
check_service() {
  if [ "$state" = running ]; then
    WAIT_SECONDS=${WAIT_SECONDS:-90} poll serves_expected || die "expected version $serving and edit $edit, but got: $output"
  else
    refuses_connections || { sleep 3 && refuses_connections; } || die "the project is $state, but $output"
  fi
}

# usage: nodes_of SERVICE…
nodes_of() { on "$home" service ps --filter desired-state=running --format '{{.Node}}' "${@/#/shop_}" | sort -u | xargs; }

# usage: check_together SERVICE…
check_together() {
  [ "$(nodes_of "$@")" = "pi$holder" ] || die "the project has moved to pi$holder, but runs on $(nodes_of "$@")"
}

# --- Data ---

# Lets the current step lose the rows that were acknowledged in a period.   usage: allow_loss FROM UNTIL
allow_loss() { loss_from=$1 loss_until=$2; }

# An update that fails after the project has opened returns to the previous version, and keeps the data.
allow_downgrade() { allowed_downgrades+=("version $serving has run on the data of $published"); }

# Filters the lines of /data/faults.
unexpected_faults() { grep -vxFf <(printf '%s\n' "${allowed_downgrades[@]}") || :; }

# The rows that survive a step must also survive the later ones, so this forgets only the missing ones.
check_data() {
  local faults lost=$swarm_dir/lost unexpected
  cp "$acknowledged" "$acknowledged.checked"
  faults=$(fetch 8081 faults | unexpected_faults) || die "cannot read the data"
  [ -z "$faults" ] || die "$faults"
  fetch 8081 cgi-bin/rows >"$swarm_dir/stored" || die "cannot read the rows"
  awk 'FILENAME == ARGV[1] { stored[$1]; next } !($1 in stored)' "$swarm_dir/stored" "$acknowledged.checked" >"$lost"
  unexpected=$(awk -v from="$loss_from" -v until="$loss_until" '$2 < from || $3 > until { print $1 "@" $2 }' "$lost" | xargs)
  [ -z "$unexpected" ] || die "acknowledged rows are gone (allowed: $loss_from to $loss_until): $unexpected"
  allow_loss 0 0
  [ -s "$lost" ] || return 0
  note "$(wc -l <"$lost") rows are lost, as announced"
  grep -vxFf "$lost" "$acknowledged" >"$acknowledged.kept" || :
  cat "$acknowledged.kept" >"$acknowledged"
}

standby_age_seconds() { api_of "$home" /skep/standbys | jq '(.[0].Age // 1e18) / 1e9 | ceil'; }

# The strict check has just passed, so the copy must be recent.
check_standby() {
  local age
  age=$(standby_age_seconds)
  ((age <= 90)) || die "the strict check passes, but the standby is $age s old"
}

check_files() {
  local n
  for n in "${folders[@]}"; do
    at_home "$n" 'grep -qx mine shop/notes.txt && test -s shop/compose.yaml' || die "pi$n has lost a file of the user's"
  done
  [ "$(at_home "$home" 'cat shop/app.conf')" = "$edit" ] || die "app.conf on pi$home is not the user's"
}

# Searches the files that the step has changed.
check_secret() {
  local n files
  for n in "${nodes[@]}"; do
    files=$(find "$swarm_dir/$n/data" -ignore_readdir_race -xdev -type f -cnewer "$swarm_dir/step-start" \
      -exec grep -lsF "$secret" {} +) || :
    [ -z "$files" ] || die "the secret is on the disk of pi$n in plain text: $files"
  done
}

# --- The cluster's state ---

# Makes a change just before the step, which must survive it.
begin_step() {
  touch "$swarm_dir/step-start"
  chore "echo $step | skep config create step-$number -"
}

check_acknowledged_change() {
  user "skep config rm step-$number" || die "an acknowledged change is gone: $output"
}

# --- The strict check ---

# Sets $problems to the rows that fail the strict check, and $check_status to its exit status.
find_problems() {
  check_status=0
  user "set -o pipefail; skep check --cluster --strict --format json | jq -r '.Checks[] | select(.Problem) | .Detail'" ||
    check_status=$?
  problems=$output
}

# usage: reports TEXT
reports() {
  find_problems
  [[ $problems = *"$1"* ]]
}

# usage: wait_for_report TEXT
wait_for_report() {
  WAIT_SECONDS=120 POLL_SECONDS=2 poll reports "$1" || die "the strict check does not report '$1': $problems"
}

# A failed update is a problem for 15 minutes.
is_all_well() {
  find_problems
  [[ ($check_status = 0 && -z $problems) || ($check_status = 1 && -n $problems) ]] || return
  if [ -n "$failed_update_at" ] && ((SECONDS < failed_update_at + 900)); then
    problems=$(grep -v 'update failed' <<<"$problems") || :
  fi
  if [ -n "$expected_problem" ]; then
    [[ $problems = *"$expected_problem"* ]] || return
    problems=$(grep -vF "$expected_problem" <<<"$problems") || :
  fi
  [ -z "$problems" ]
}

check_strict() {
  WAIT_SECONDS=180 POLL_SECONDS=2 poll is_all_well ||
    die "the strict check should report ${expected_problem:-nothing}, but exits with $check_status and reports: $problems"
}

check_all() {
  check_service
  [ "$state" != running ] || check_data
  check_acknowledged_change
  check_backup
  check_strict
  [ "$state" != running ] || check_standby
  check_secret
  check_setting
}
