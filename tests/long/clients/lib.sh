# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Assertions and cluster helpers for the checks of run.sh.

host_of() { echo "unix://$swarm_dir/$1/exec/skep.sock"; }

# Runs $DOCKER_CLIENT against a node.   usage: docker_on NODE WORD…
docker_on() { timeout 120 "$DOCKER_CLIENT" -H "$(host_of "$1")" "${@:2}"; }

# Succeeds if the command does, and its output matches the extended regular expression.
prints() {
  local output
  output=$("${@:2}" 2>&1) && [[ $output =~ $1 ]]
}

# Like prints, but ends the check otherwise.   usage: expect PATTERN COMMAND…
expect() {
  local output
  output=$("${@:2}" 2>&1) || die "'${*:2}' failed: $output"
  [[ $output =~ $1 ]] || die "'${*:2}' does not print /$1/: $output"
}

# The command must fail with a matching message.   usage: expect_error PATTERN COMMAND…
expect_error() {
  local output
  ! output=$("${@:2}" 2>&1) || die "'${*:2}' must fail, but printed: $output"
  [[ $output =~ $1 ]] || die "'${*:2}' does not fail with /$1/: $output"
}

# Waits up to a minute for a matching output.   usage: eventually PATTERN COMMAND…
eventually() { poll prints "$@" || expect "$@"; }

# Packs the directory images/NAME as the image NAME:1.   usage: pack NAME CONFIG_JSON
pack() { pack_image "$swarm_dir/images/$1" "$1:1" "$2" "$(api_of 1 /version | jq -r .Arch)"; }

# The image web:1 serves $MESSAGE on port 80, and reports each SIGUSR1 in its log.
pack_web_image() {
  local root=$swarm_dir/images/web applet
  install -D /bin/busybox "$root/bin/busybox"
  mkdir "$root"/{etc,tmp,www}
  for applet in sh cat httpd sleep true; do ln -s busybox "$root/bin/$applet"; done
  echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
  cat >"$root/serve" <<'SCRIPT'
trap 'exit 0' TERM
trap 'echo "received USR1"' USR1
echo "$MESSAGE" >/www/index.html
httpd -f -h /www &
echo "serving $MESSAGE"
echo "to stderr" >&2
while :; do wait; done
SCRIPT
  pack web '{"Cmd": ["sh", "/serve"], "Env": ["PATH=/bin", "MESSAGE=hello"]}'
}

print_diagnostics() {
  local service
  on 1 ps --all
  for service in $(on 1 service ls -q); do on 1 service logs --tail 5 "$service"; done
  grep -h 'WARN\|ERROR' "$swarm_dir"/[123]/log | tail -n 10
}

has_no_containers() { [ -z "$(on 1 ps --all --quiet)" ]; }

# Returns the cluster to its initial state: no services, and web:1 on every node.
remove_everything() {
  local name
  for name in $(on 1 service ls -q); do on 1 service rm "$name" >/dev/null; done
  wait_for "the removal of all containers" has_no_containers
  on 1 network prune --force >/dev/null
  load_image "$swarm_dir/images/web.tar"
}
