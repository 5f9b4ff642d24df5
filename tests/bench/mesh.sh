#!/usr/bin/env bash
# Across nodes: a port of one node whose task is on another one. skep (encrypted, always) against HAProxy →
# HAProxy with mutual TLS 1.3 between them (the same cipher; `haproxy` carries TCP, `reuse` HTTP and uses its
# connections again, also those to the backend; `anew` does as `reuse`, but opens a new connection to the
# backend for each request, as with `close` all must that do not read HTTP), and one plain HAProxy → backend. Before that the
# memory of idle connections.
#
# Client, both nodes and backend are namespaces of their own joined by veths; every proxy has one thread.
# Each round runs each case with each proxy in turn. Prints medians: requests per second and their spread · p99 in
# ms · CPU of both nodes' proxies in µs per request, and how ours compares with the TLS pairs.
#
#   tests/bench/mesh.sh                     # 5 rounds of 3 s: 15 minutes (500 connections take TLS a good second)
#   ROUNDS=7 SECONDS_EACH=10 IDLE=1000 CASES='keep/1k/50' tests/bench/mesh.sh
#   SKEP=target/release/skep MESH=target/release/examples/mesh tests/bench/mesh.sh
set -euo pipefail

ROUNDS=${ROUNDS:-5}
SECONDS_EACH=${SECONDS_EACH:-3}
PROXIES=${PROXIES:-direct skep haproxy reuse anew plain}
CASES=${CASES:-keep/1k/1 keep/1k/50 keep/1k/500 close/1k/1 close/1k/50 close/1k/500 keep/1m/1 keep/1m/50 close/1m/50}
IDLE=${IDLE:-1000}

top=$(cd "$(dirname "$0")/../.." && pwd)
. "$top/tests/lib/tools.sh"
. "$top/tests/lib/measure.sh"
. "$top/tests/lib/proxies.sh"
need_root tests/bench/mesh.sh
need_packages haproxy:haproxy nginx:nginx-light wrk:wrk ip:iproute2 openssl:openssl python3:python3-minimal
if [ -z "${SKEP:-}" ]; then
  need_rust
  SKEP=$(release_binary)
fi
if [ -z "${MESH:-}" ]; then
  need_rust
  cargo build --release --quiet --example mesh --manifest-path "$top/Cargo.toml"
  MESH=$(cargo build --release --quiet --example mesh --message-format=json --manifest-path "$top/Cargo.toml" |
    sed -n 's/.*"executable":"\([^"]*\/mesh\)".*/\1/p' | tail -n 1)
fi

work=$(mktemp -d)
c=skm$$c p=skm$$p q=skm$$q b=skm$$b
pids=()
clean() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  for ns in $c $p $q $b; do ip netns del $ns 2>/dev/null || true; done
  rm -rf "$work"
}
trap clean EXIT

for ns in $c $p $q $b; do ip netns add $ns; ip -n $ns link set lo up; done
join() { # number, one, other: a link between two namespaces, 10.78.NUMBER.1 and .2
  ip link add name "v$1" netns "$2" type veth peer name "w$1" netns "$3"
  ip -n "$2" addr add "10.78.$1.1/24" dev "v$1"; ip -n "$3" addr add "10.78.$1.2/24" dev "w$1"
  ip -n "$2" link set "v$1" up; ip -n "$3" link set "w$1" up
}
join 1 $c $p; join 2 $p $q; join 3 $q $b
ip -n $c route add default via 10.78.1.2; ip -n $p route add 10.78.3.0/24 via 10.78.2.2
ip -n $q route add 10.78.1.0/24 via 10.78.2.1; ip -n $b route add default via 10.78.3.1
usual_tcp $c $p $q $b

mkdir "$work/www" "$work/a" "$work/b"
head -c 1024 /dev/urandom >"$work/www/1k"; head -c 1048576 /dev/urandom >"$work/www/1m"
chmod -R a+rX "$work"
cat >"$work/backend.conf" <<END
daemon off; master_process off; worker_rlimit_nofile 8192; pid $work/backend.pid; error_log $work/backend.log;
events { worker_connections 4096; }
http { access_log off; keepalive_requests 100000000; sendfile on; tcp_nopush on; open_file_cache max=10;
  server { listen 10.78.3.2:80 backlog=4096; root $work/www; } }
END

# A root, and one certificate for both HAProxies.
for name in root node; do openssl ecparam -name prime256v1 -genkey -noout -out "$work/$name.key"; done
openssl req -x509 -new -key "$work/root.key" -subj /CN=root -days 30 -out "$work/root.pem" 2>/dev/null
openssl req -new -key "$work/node.key" -subj /CN=node -out "$work/node.csr"
openssl x509 -req -in "$work/node.csr" -CA "$work/root.pem" -CAkey "$work/root.key" -CAcreateserial -days 30 \
  -out "$work/node.crt" 2>/dev/null
cat "$work/node.crt" "$work/node.key" >"$work/node.pem"
suite=TLS_CHACHA20_POLY1305_SHA256
if grep -qw aes /proc/cpuinfo; then suite=TLS_AES_128_GCM_SHA256; fi
tls="ssl crt $work/node.pem ca-file $work/root.pem verify required"
haproxy_config() { # mode, port here, server, options of bind, options of server, more lines
  cat <<END
global
  nbthread 1
  maxconn 4000
  ssl-default-bind-ciphersuites $suite
  ssl-default-server-ciphersuites $suite
defaults
  mode $1
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  ${6:-}
listen l
  bind :$2 backlog 4096 $4
  server s $3 $5
END
}
haproxy_config tcp 8002 10.78.2.2:9002 "" "$tls" >"$work/haproxy-a.cfg"
haproxy_config tcp 9002 10.78.3.2:80 "$tls" "" >"$work/haproxy-b.cfg"
haproxy_config http 8003 10.78.2.2:9003 "" "$tls" 'http-reuse always' >"$work/reuse-a.cfg"
haproxy_config http 9003 10.78.3.2:80 "$tls" "" 'http-reuse always' >"$work/reuse-b.cfg"
haproxy_config http 8005 10.78.2.2:9005 "" "$tls" 'http-reuse always' >"$work/anew-a.cfg"
haproxy_config http 9005 10.78.3.2:80 "$tls" "" 'option http-server-close' >"$work/anew-b.cfg"
haproxy_config tcp 8004 10.78.3.2:80 "" "" >"$work/plain.cfg"

run() { ip netns exec "$@" & pids+=($!); }
run $b nginx -e "$work/backend.log" -p "$work" -c "$work/backend.conf"
run $p "$SKEP" proxy --control "$work/a/proxy.sock"; pid_skep=$!
run $q "$SKEP" proxy --control "$work/b/proxy.sock"; pid_skep+=" $!"
run $p haproxy -db -q -f "$work/haproxy-a.cfg"; pid_haproxy=$!
run $q haproxy -db -q -f "$work/haproxy-b.cfg"; pid_haproxy+=" $!"
run $p haproxy -db -q -f "$work/reuse-a.cfg"; pid_reuse=$!
run $q haproxy -db -q -f "$work/reuse-b.cfg"; pid_reuse+=" $!"
run $p haproxy -db -q -f "$work/anew-a.cfg"; pid_anew=$!
run $q haproxy -db -q -f "$work/anew-b.cfg"; pid_anew+=" $!"
run $p haproxy -db -q -f "$work/plain.cfg"; pid_plain=$!
pid_direct=
declare -A at=([direct]=10.78.3.2:80 [skep]=10.78.1.2:8001 [haproxy]=10.78.1.2:8002 [reuse]=10.78.1.2:8003 [plain]=10.78.1.2:8004 [anew]=10.78.1.2:8005)
until [ -S "$work/a/proxy.sock" ] && [ -S "$work/b/proxy.sock" ]; do sleep 0.05; done
"$MESH" "$work/a" 10.78.2.1 "$work/b" 10.78.2.2 8001 10.78.3.2:80
for proxy in $PROXIES; do
  for _ in $(seq 200); do
    ip netns exec $c bash -c "exec 3<>/dev/tcp/${at[$proxy]/://}" 2>/dev/null && continue 2
    sleep 0.05
  done
  echo "$proxy does not listen" >&2; exit 1
done
idle_memory
rivals='haproxy,reuse haproxy,anew'
compare_proxies
echo "streams of skep: $("$MESH" --peers "$work/a")"
