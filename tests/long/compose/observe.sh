# shellcheck shell=bash disable=SC2154 # tests/long/compose/run.sh sets $side, $group and the paths.
# Runs a group of cases on one side, `docker` or `skep`, and records a value for each case.
#
#   check NAME PATTERN COMMAND…        records the command's value
#   eventually NAME PATTERN COMMAND…   first repeats the command until its value matches PATTERN
#   step COMMAND…                      prepares later cases; a failure fails the stage
#
# A value is the standard output with `;` between lines, followed by `[exit N]` after a failure.
# skep's value must equal Docker's. PATTERN is a glob that Docker's whole value must match, so that a
# case cannot pass because both sides fail or print nothing.

WAIT_SECONDS=${WAIT_SECONDS:-60}

# Sets the programs and host addresses of $side, and enters an empty project directory.
enter_project() {
  if [ "$side" = docker ]; then
    cli_program=$engine_programs/bin/docker compose_program=("$tools/docker-compose/bin/docker-compose")
    hosts=(4 4 4)
  else
    cli_program=$SKEP compose_program=("$SKEP" compose)
    hosts=(1 2 3)
  fi
  limited=(nsenter "--net=/run/netns/${swarm_ns}b" timeout --foreground --kill-after 5 $((2 * WAIT_SECONDS)))
  mkdir -p "$swarm_dir/$side/$group"
  cd "$swarm_dir/$side/$group" || exit
}

# Must run in a subshell.
run_group() {
  enter_project
  exec >"$results/$group.$side.log" 2>&1 </dev/null
  cp "$top/tests/long/compose/groups/$group.yaml" compose.yaml
  # shellcheck source=/dev/null
  . "$top/tests/long/compose/groups/$group.sh"
  step compose --profile '*' down --volumes --remove-orphans
  record complete end
}

# usage: record KIND NAME [VALUE]
record() { printf '%s\t%s\t%s\n' "$1" "$group.$2" "${3:-}" >>"$results/$group.$side.tsv"; }

announce() { echo "[$SECONDS s] \$ $*"; }

step() {
  announce "$@"
  "$@" || record error step "exit status $? from: $*"
}

# Sets $value.
evaluate() {
  local code=0
  value=$("$@") || code=$?
  value=${value//"$swarm_dir/$side"/}
  value=${value//$'\n'/;}
  value=${value//$'\t'/ }
  value=${value//$'\r'/\\r}
  [ $code = 0 ] || value+="[exit $code]"
}

# A failure matches only a pattern that names an exit status.
value_matches() {
  # shellcheck disable=SC2053 # The pattern is a glob, but its brackets are literal.
  [[ -n $value && $value = ${1//\[/\\[} && ($value != *'[exit '* || $1 = *'[exit '*) ]]
}

record_value() {
  echo "$1 = $value"
  record value "$1" "$value"
  [ "$side" = skep ] || value_matches "$2" || record error "$1" "'$value' does not match '$2'"
}

check() {
  announce "${@:3}"
  evaluate "${@:3}"
  record_value "$1" "$2"
}

value_is_accepted() { [ "$side" = skep ] && grep -qF "$group.$1"$'\t'"$value"$'\t' "$top/tests/long/compose/accepted.tsv"; }

eventually() {
  local deadline=$((SECONDS + WAIT_SECONDS))
  announce "${@:3}"
  until evaluate "${@:3}" && { value_matches "$2" || value_is_accepted "$1"; }; do
    [ $SECONDS -lt $deadline ] || break
    sleep 0.3
  done
  record_value "$1" "$2"
}

# Commands for cases.

compose() { "${limited[@]}" "${compose_program[@]}" "$@"; }

# Runs `docker` or `skep`.
cli() { "${limited[@]}" "$cli_program" "$@"; }

# Starts a Compose command with its output in background.log. `finish [SIGNAL]` sets $finished to its status.
compose_in_background() {
  announce compose "$@" '&'
  "${limited[@]}" "${compose_program[@]}" "$@" >background.log 2>&1 &
  background_pid=$!
}

finish() {
  finished=0
  [ $# = 0 ] || step kill "-$1" "$background_pid"
  wait "$background_pid" || finished=$?
  cat background.log
  echo "exit status $finished"
}

# Runs a Compose command on a terminal of 30 rows and 100 columns, and prints what follows `result=`.
compose_on_terminal() {
  local input
  # At the end of its input, script would type Ctrl-D.
  [ -p keyboard ] || mkfifo keyboard
  exec {input}<>keyboard
  SHELL=/bin/bash TERM=dumb "${limited[@]}" script -qec \
    "stty rows 30 cols 100; ${compose_program[*]@Q} ${*@Q}" /dev/null <&"$input" | tr -d '\r' | sed -n 's/.*result=//p'
}

# usage: inside SERVICE SCRIPT
inside() { compose exec -T "$1" sh -c "$2"; }

# Prints only the exit status of a command.
status() {
  local code=0
  "$@" >&2 || code=$?
  echo "$code"
}

sorted() { "$@" | sort; }
line_count() { "$@" | wc -l; }
with_stderr() { "$@" 2>&1; }
matching() { "${@:2}" | grep -oE -- "$1"; }
json() { "${@:2}" | jq -rcS "$1"; }
states() { sorted compose ps -a --format '{{.Service}} {{.State}}' "$@"; }
running() { compose ps --format '{{.Service}}' | sort | xargs echo running:; }
output_of() { compose logs --no-log-prefix "$@"; }

# Requests a URL from each node. Docker's one host stands for all three.   usage: from_each_host PORT/PATH [OPTION…]
from_each_host() {
  local n
  for n in "${hosts[@]}"; do on_switch curl -sS -m 10 "${@:2}" "http://10.9.1.$n:$1" || echo "curl $?"; done
}
