# shellcheck shell=bash disable=SC2154 # The files of the walk share their variables.
# What must hold after each step of the walk.

failed_update_at=

serves_expected() {
  local port
  for port in 8080 8081 8082; do
    output=$(fetch $port state) || output="no response on port $port"
    [ "$output" = "version $serving, edit $edit, file $edit" ] || return 1
  done
}

check_service() {
  if [ "$state" != running ]; then
    if fetch 8080 state || fetch 8081 state; then die "the project is $state, but still serves"; fi
    return
  fi
  WAIT_SECONDS=90 poll serves_expected || die "expected version $serving and edit $edit, but got: $output"
}

check_together() {
  local nodes
  nodes=$(on "$home" stack ps --filter desired-state=running --format '{{.Node}}' shop | sort -u | xargs)
  [ "$nodes" = "pi$holder" ] || die "the project has moved to pi$holder, but runs on $nodes"
}

check_data() {
  local expected lost faults
  expected=$(cut -d' ' -f1 "$acknowledged" | sort)
  faults=$(fetch 8081 faults) || die "cannot read the data"
  [ -z "$faults" ] || die "$faults"
  lost=$(comm -23 <(echo "$expected") <(fetch 8081 rows | sort) | xargs)
  [ -z "$lost" ] || die "acknowledged rows are gone: $lost"
}

check_files() {
  local n
  for n in "${folders[@]}"; do
    at_home "$n" 'grep -qx mine shop/notes.txt && test -s shop/compose.yaml' || die "pi$n has lost a file of the user's"
  done
  [ "$(at_home "$home" 'cat shop/app.conf')" = "$edit" ] || die "app.conf on pi$home is not the user's"
}

# Sets $problems to the rows that fail the strict check.
find_problems() {
  user "skep check --cluster --strict --format json | jq -r '.Checks[] | select(.Problem) | .Detail'" || :
  problems=$output
}

# A failed update is a problem for 15 minutes.
is_all_well() {
  find_problems
  if [ -n "$failed_update_at" ] && ((SECONDS < failed_update_at + 900)); then
    problems=$(grep -v 'update failed' <<<"$problems") || :
  fi
  [ -z "$problems" ] && { [ -n "$failed_update_at" ] || user 'skep check --cluster --strict'; }
}

check_strict() {
  if [ "$step" = bad_update ]; then
    find_problems
    [[ $problems = *'update failed'* ]] || die "the strict check does not report the failed update"
  fi
  WAIT_SECONDS=120 POLL_SECONDS=2 poll is_all_well || die "all is well, but the strict check reports: $problems"
}

has_unfinished_update() { [[ $(api_of "$home" /services | jq 'map(.Spec)') = *skep.update.previous-image* ]]; }

check_interruption_is_reported() {
  has_unfinished_update || return 0
  ! user 'skep check --cluster --strict' || die "the strict check passes after an interrupted update"
  WAIT_SECONDS=120 POLL_SECONDS=2 poll reports_unfinished || die "the strict check reports no unfinished update: $problems"
}

# A task that the power cut has restarted hides this for a minute.
reports_unfinished() {
  find_problems
  [[ $problems = *'update unfinished'* ]]
}

check_all() {
  check_service
  [ "$state" != running ] || check_data
  check_files
  check_backup
  check_strict
}
