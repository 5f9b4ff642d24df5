# shellcheck shell=bash
# Reads the status of a swarm's only standby from node 1. Source this after tests/lib/swarm.sh.

# Sets $status to the response of the API.
read_status() { status=$(api_of 1 /skep/standbys); }

# Prints a number, boolean or word of $status, or 0 if it is absent. jq is too slow for polling.
field() {
  if [[ $status =~ \"$1\":\"?([[:alnum:]]+) ]]; then echo "${BASH_REMATCH[1]}"; else echo 0; fi
}

# usage: status_is FIELD VALUE
status_is() { read_status && [ "$(field "$1")" = "$2" ]; }
