#!/usr/bin/env bash
# Operates a node through a real sshd, with `skep -H ssh://` and with Docker's client. Everything runs
# on loopback in a network namespace, with a private /run and with keys and configuration of its own.
#   usage: sudo tests/long/ssh/run.sh          SKEP names a binary, DOCKER_CLIENT a client of Docker's.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"

need_packages ssh:openssh-client sshd:openssh-server script:bsdutils buildah:buildah
[ -n "${DOCKER_CLIENT:-}" ] || need_docker_client
need_skep debug
isolate "$@"

url=ssh://root@127.0.0.1:2222
# More nodes than sshd allows sessions on one connection.
node_count=12

remote() { "$SKEP" -H "$url" "$@"; }

docker() { DOCKER_CONFIG=$ssh_dir/docker "$DOCKER_CLIENT" -H "$url" "$@"; }

logins() { grep -c '^Accepted publickey' "$ssh_dir/sshd.log" || :; }

no_shared_connection() { [ -z "$(find "$XDG_RUNTIME_DIR" -type s)" ]; }

# usage: expect DESCRIPTION EXPECTED ACTUAL
expect() {
  [ "$2" = "$3" ] || die "$1: expected '$2', got '$3'"
  say "ok: $1"
}

print_diagnostics() { tail -v -n 20 "$ssh_dir/sshd.log"; }

start_sshd() {
  mkdir -p /run/sshd "$ssh_dir"/{home,node-bin,client-bin,runtime}
  ssh-keygen -q -t ed25519 -N '' -f "$ssh_dir/host-key"
  ssh-keygen -q -t ed25519 -N '' -f "$ssh_dir/user-key"
  echo "[127.0.0.1]:2222 $(cat "$ssh_dir/host-key.pub")" >"$ssh_dir/known-hosts"
  cp "$ssh_dir/user-key.pub" "$ssh_dir/authorized-keys"
  # The node has these two commands, and its daemon at the default socket.
  ln -s "$SKEP" "$ssh_dir/node-bin/skep"
  ln -s skep "$ssh_dir/node-bin/docker"
  ln -s "$swarm_dir/1/exec" /run/skep
  cat >"$ssh_dir/sshd.conf" <<CONFIG
ListenAddress 127.0.0.1:2222
HostKey $ssh_dir/host-key
AuthorizedKeysFile $ssh_dir/authorized-keys
AuthenticationMethods publickey
StrictModes no
PermitUserRC no
DisableForwarding yes
SetEnv PATH=$ssh_dir/node-bin HOME=$ssh_dir/home
CONFIG
  cat >"$ssh_dir/ssh.conf" <<CONFIG
IdentityFile $ssh_dir/user-key
IdentityAgent none
UserKnownHostsFile $ssh_dir/known-hosts
GlobalKnownHostsFile none
BatchMode yes
CONFIG
  printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$ssh_dir/ssh.conf" >"$ssh_dir/client-bin/ssh"
  chmod +x "$ssh_dir/client-bin/ssh"
  export PATH=$ssh_dir/client-bin:$PATH XDG_RUNTIME_DIR=$ssh_dir/runtime
  /usr/sbin/sshd -D -f "$ssh_dir/sshd.conf" -E "$ssh_dir/sshd.log" &
  wait_for "sshd" grep -q 'Server listening' "$ssh_dir/sshd.log"
}

# An image passes through pipes in both directions, although the client may use only half its size.
check_image_stream() {
  local before growth
  mkdir "$ssh_dir/large"
  truncate -s 128M "$ssh_dir/large/zeros"
  pack_image "$ssh_dir/large" large:1 '{}' "$(api_of 1 /version | jq -r .Arch)"
  before=$(memory_kib 1 VmHWM)
  expect "an image is loaded from a pipe" "Loaded image: large:1" \
    "$(ulimit -d 65536 && remote image load < <(cat "$ssh_dir/large.tar"))"
  expect "an image is saved to a pipe" "$(on 1 image save large:1 | cksum)" \
    "$(ulimit -d 65536 && remote image save large:1 | cksum)"
  growth=$(($(memory_kib 1 VmHWM) - before))
  [ $growth -lt 16384 ] || die "the daemon's peak memory grew by $growth KiB"
  say "ok: the daemon's peak memory grew by $growth KiB"
  remote image rm large:1 >/dev/null
}

# The node has no builder on its PATH.
check_build() (
  mkdir "$ssh_dir/built" && cd "$ssh_dir/built"
  cp /bin/busybox .
  printf 'FROM scratch\nCOPY busybox /echo\nCMD ["/echo", "built here"]\n' >Dockerfile
  echo 'services: {app: {build: .}}' >compose.yaml
  printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$ssh_dir"/{graph,run} >storage.conf
  export SKEP_BUILDER=buildah CONTAINERS_STORAGE_CONF=$PWD/storage.conf
  expect "a missing image is built and sent" "built here" "$(remote compose run -T app </dev/null)"
  expect "an unchanged build is not sent" "Image built-app:latest is up to date" \
    "$(remote compose build 2>&1 | tail -n 1)"
  remote compose down
)

check_deploy() {
  remote init --advertise-addr 10.9.1.1 >/dev/null
  busybox_archive "$ssh_dir/busybox.tar" busybox:test
  remote image load -q <"$ssh_dir/busybox.tar"
  cat >"$ssh_dir/compose.yaml" <<'YAML'
services:
  app:
    image: busybox:test
    command: [sh, -c, "echo started; exec sleep 1000"]
    stop_signal: SIGKILL
    configs: [greeting]
configs:
  greeting: {content: hello}
YAML
  local before
  before=$(logins)
  remote stack deploy --resolve-image never -c "$ssh_dir/compose.yaml" demo
  expect "a deploy logs in once" 1 $(($(logins) - before))
  wait_for "the shared connection to close" no_shared_connection
  wait_for "the task" remote exec demo_app.1 echo
  expect "the config is sent from the client" hello "$(remote exec demo_app.1 cat /greeting)"
  printf 'services: {app: {image: "busybox:test", volumes: ["./home:/data"]}}\n' >"$ssh_dir/bind.yaml"
  assert_refused "the swarm is reached over ssh" remote stack deploy -c "$ssh_dir/bind.yaml" bind
}

# usage: check_exec CLIENT_FUNCTION PROGRAM
check_exec() {
  local status=0 output
  expect "$1: exec copies input until its end" "$(sha256sum <"$ssh_dir/busybox.tar")" \
    "$("$1" exec -i demo_app.1 cat <"$ssh_dir/busybox.tar" | sha256sum)"
  output=$("$1" exec demo_app.1 sh -c 'echo failed >&2; exit 7' 2>&1 >/dev/null) || status=$?
  expect "$1: exec reports errors and the status" "failed 7" "$output $status"
  output=$(DOCKER_CONFIG=$ssh_dir/docker script -qec \
    "stty rows 31 cols 97; '$2' -H $url exec -it demo_app.1 sh -c 'sleep 2; busybox stty size'" /dev/null < <(sleep 5))
  expect "$1: exec has a terminal" "31 97" "${output%$'\r'}"
}

# Whether this many relays run on the node.
has_relays() { [ "$(pgrep -c --ns $$ --nslist net -fx 'skep system dial-stdio')" = "$1" ]; }

check_killed_client() {
  "$SKEP" -H "$url" service logs --follow demo_app >"$ssh_dir/logs" &
  local client=$!
  wait_for "the log stream" grep -q started "$ssh_dir/logs"
  wait_for "the stream's relay" has_relays 1
  kill -KILL $client
  wait $client 2>/dev/null || :
  wait_for "the relay of a killed client to exit" has_relays 0
  # The connection would expire after a minute.
  ssh -S "$(find "$XDG_RUNTIME_DIR" -type s)" -O exit 127.0.0.1
}

check_many_nodes() {
  local n before output token
  token=$(remote join-token -q worker)
  for n in $(seq 2 $node_count); do on "$n" join --token "$token" 10.9.1.1 >/dev/null; done
  swarm_ready $node_count
  before=$(logins)
  output=$(remote ps --format '{{.Image}}' 2>&1)
  expect "ps queries all nodes without a warning" busybox:test "$output"
  expect "ps logs in once" 1 $(($(logins) - before))
}

has_usage_of_all_nodes() {
  { curl -s --max-time 10 "$(<"$ssh_dir/url")state" || :; } | jq -se "any(.usage | length == $node_count)"
}

check_dashboard() {
  local pid before
  before=$(logins)
  "$SKEP" -H "$url" dashboard >"$ssh_dir/url" &
  pid=$!
  wait_for "the dashboard's URL" test -s "$ssh_dir/url"
  wait_for "the usage of all nodes" has_usage_of_all_nodes
  expect "the dashboard streams logs" started "$(
    curl -s --max-time 5 "$(<"$ssh_dir/url")logs/services/$(on 1 service ls -q)" | jq -r .text
  )"
  kill "$pid"
  expect "the dashboard logs in once" 1 $(($(logins) - before))
  # A killed command leaves its connection open for a minute.
  find "$XDG_RUNTIME_DIR" -type s -exec ssh -q -S {} -O exit 127.0.0.1 \;
}

check_restricted_key() {
  local forced='restrict,command="skep -H unix:///run/skep/ro.sock system dial-stdio"'
  echo "$forced $(cat "$ssh_dir/user-key.pub")" >"$ssh_dir/authorized-keys"
  expect "a restricted key can read" demo_app "$(remote service ls --format '{{.Name}}')"
  assert_refused "read-only socket" remote service rm demo_app
  assert_refused "read-only socket" docker service rm demo_app
  cp "$ssh_dir/user-key.pub" "$ssh_dir/authorized-keys"
}

check_errors() {
  assert_refused "Connection refused" "$SKEP" -H ssh://root@127.0.0.1:2223 dashboard
  assert_refused "Connection refused" "$SKEP" -H ssh://root@127.0.0.1:2223 node ls
  assert_refused "Permission denied" "$SKEP" -H ssh://no-such-user@127.0.0.1:2222 node ls
  assert_refused "at unix:///run/none.sock" "$SKEP" -H "$url/run/none.sock" node ls
  # `init` must not start a daemon on the client.
  assert_refused "failed on the node" "$SKEP" -H "$url/run/none.sock" init \
    --data-root "$ssh_dir/unused" --exec-root "$ssh_dir/unused-exec"
  [ ! -e "$ssh_dir/unused" ] || die "init created a data root on the client"
  echo 'echo welcome' >"$ssh_dir/home/.bashrc"
  assert_refused "prints text at login" remote node ls
  rm "$ssh_dir/home/.bashrc" "$ssh_dir/node-bin/skep"
  assert_refused "has no 'skep' on the PATH" remote node ls
  wait_for "the shared connections to close" no_shared_connection
}

start_nodes $node_count
ssh_dir=$swarm_dir/ssh
start_sshd

check_deploy
check_image_stream
check_build
check_exec remote "$SKEP"
expect "a socket path selects the daemon" demo_app \
  "$("$SKEP" -H "$url$swarm_dir/1/exec/skep.sock" service ls --format '{{.Name}}')"
expect "logs are streamed" started "$(remote service logs --raw demo_app)"

expect "Docker's client lists services" demo_app "$(docker service ls --format '{{.Name}}')"
docker load -q <"$ssh_dir/busybox.tar"
check_exec docker "$DOCKER_CLIENT"

check_killed_client
check_many_nodes
check_dashboard
check_restricted_key
check_errors
say "passed"
