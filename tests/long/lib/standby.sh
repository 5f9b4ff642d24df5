# shellcheck shell=bash
# Reads the status of a swarm's only standby from node 1. Source this after tests/lib/nodes.sh.

# Sets $status to the response of the API.
read_status() { status=$(api_of 1 /skep/standbys); }

# Prints a number, boolean or word of $status, or 0 if it is absent. jq is too slow for polling.
field() {
  if [[ $status =~ \"$1\":\"?([[:alnum:]]+) ]]; then echo "${BASH_REMATCH[1]}"; else echo 0; fi
}

# usage: status_is FIELD VALUE
status_is() { read_status && [ "$(field "$1")" = "$2" ]; }

# Waits until the copy shows an instant after this call, and sets $waited.
wait_for_copy() {
  local start=$SECONDS
  until read_status && (($(field Number) > 0 && $(field Age) / 1000000000 + 1 < SECONDS - start)); do
    ((SECONDS - start < 900)) || die "no round has finished in 900 s"
    sleep 1
  done
  # shellcheck disable=SC2034 # The caller reads it.
  waited=$((SECONDS - start))
}

# shellcheck disable=SC2154 # nodes.sh sets swarm_pids.
restart_daemon() {
  kill "${swarm_pids[$1]}"
  wait "${swarm_pids[$1]}"
  machine_start "$1"
}
