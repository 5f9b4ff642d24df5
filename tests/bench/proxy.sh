#!/usr/bin/env bash
# The proxy against HAProxy (TCP mode, with and without splice), nginx stream and docker-proxy, on one backend.
#
# Client, proxy and backend are namespaces of their own joined by veths; every proxy has one
# thread that works (docker-proxy by GOMAXPROCS). In each round each case is run with each proxy in turn, so that
# noise hits all alike. Prints the memory of idle connections, then medians: requests per second and their spread ·
# p99 in ms · proxy CPU in µs per request, and how ours compares with HAProxy's best (above 1.00 is better for
# requests, below is better for p99 and CPU) and with no proxy. Fails if skep serves fewer requests per second than
# HAProxy in a case, by more than the noise.
#
#   tests/bench/proxy.sh                  # 9 rounds of 1 s: 15 minutes
#   ROUNDS=7 SECONDS_EACH=10 tests/bench/proxy.sh
#   CASES='keep/1k/50 close/1k/50' PROXIES='skep splice' tests/bench/proxy.sh
#   SKEP=target/release/skep tests/bench/proxy.sh
#   BEFORE=old/skep SKEP=new/skep PROXIES=skep tests/bench/proxy.sh   # two builds side by side
#   LINK=1gbit CASES=keep/1m/8 tests/bench/proxy.sh   # the backend at the end of a cable, not of a bare copy
#
# On two cores, one binary compared with itself differs by up to 4% in requests per second and 8% in
# p99 latency. With 50 clients and a connection per 1 MB response, larger pipes change nothing, and
# smaller ones reach 0.98 of HAProxy for a third more CPU time.
set -euo pipefail

ROUNDS=${ROUNDS:-9}
SECONDS_EACH=${SECONDS_EACH:-1}
IDLE=${IDLE:-1000}
PROXIES=${PROXIES:-direct skep haproxy splice nginx docker}
CASES=${CASES:-keep/1k/1 keep/1k/50 keep/1k/500 close/1k/1 close/1k/50 close/1k/500 ab/1k/50 \
  keep/1m/1 keep/1m/8 keep/1m/50 keep/1m/500 close/1m/1 close/1m/50 close/1m/500}

top=$(cd "$(dirname "$0")/../.." && pwd)
. "$top/tests/lib/tools.sh"
. "$top/tests/lib/budgets.sh"
. "$top/tests/lib/measure.sh"
. "$top/tests/lib/proxies.sh"
need_root tests/bench/proxy.sh
need_packages haproxy:haproxy nginx:nginx-light wrk:wrk ab:apache2-utils ip:iproute2 python3:python3-minimal
[ -n "$(find /usr/lib/nginx /usr/share/nginx -name ngx_stream_module.so 2>/dev/null)" ] || apt_get libnginx-mod-stream
[[ " $PROXIES " != *' docker '* ]] || need_docker_proxy
if [ -z "${SKEP:-}" ]; then
  need_rust
  SKEP=$(release_binary)
fi

work=$(mktemp -d)
c=skb$$c p=skb$$p b=skb$$b
pids=()
clean() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  for ns in $c $p $b; do ip netns del $ns 2>/dev/null || true; done
  rm -rf "$work"
}
trap clean EXIT

for ns in $c $p $b; do ip netns add $ns; ip -n $ns link set lo up; done
ip link add name vc netns $c type veth peer name vp netns $p
ip link add name vb netns $b type veth peer name vq netns $p
ip -n $c addr add 10.77.1.1/24 dev vc; ip -n $p addr add 10.77.1.2/24 dev vp
ip -n $b addr add 10.77.2.1/24 dev vb; ip -n $p addr add 10.77.2.2/24 dev vq
for end in $c:vc $p:vp $p:vq $b:vb; do ip -n "${end%:*}" link set "${end#*:}" up; done
ip -n $c route add default via 10.77.1.2; ip -n $b route add default via 10.77.2.2
usual_tcp $c $p $b

[ -z "${LINK:-}" ] || ip netns exec $b tc qdisc add dev vb root tbf rate "$LINK" burst 256k latency 50ms

mkdir "$work/www"
head -c 1024 /dev/urandom >"$work/www/1k"; head -c 1048576 /dev/urandom >"$work/www/1m"
chmod -R a+rX "$work"
cat >"$work/backend.conf" <<END
daemon off; master_process off; worker_rlimit_nofile 8192; pid $work/backend.pid; error_log $work/backend.log;
events { worker_connections 4096; }
http { access_log off; keepalive_requests 100000000; sendfile on; tcp_nopush on; open_file_cache max=10;
  server { listen 10.77.2.1:80 backlog=4096; root $work/www; } }
END
stream=$(find /usr/lib/nginx /usr/share/nginx -name ngx_stream_module.so 2>/dev/null | head -1)
cat >"$work/stream.conf" <<END
${stream:+load_module $stream;}
daemon off; master_process off; worker_rlimit_nofile 8192; pid $work/stream.pid; error_log $work/stream.log;
events { worker_connections 4096; }
stream { tcp_nodelay on; server { listen 8004 backlog=4096; proxy_pass 10.77.2.1:80; } }
END
haproxy_config() { # port, extra option lines
  cat <<END
global
  nbthread 1
  maxconn 4000
defaults
  mode tcp
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  option clitcpka
  option srvtcpka
$2
listen l
  bind :$1 backlog 4096
  server s 10.77.2.1:80
END
}
haproxy_config 8002 "" >"$work/haproxy.cfg"
haproxy_config 8003 $'  option splice-request\n  option splice-response' >"$work/splice.cfg"

ip netns exec $b nginx -e "$work/backend.log" -p "$work" -c "$work/backend.conf" & pids+=($!)
ip netns exec $p "$SKEP" proxy --control "$work/proxy.sock" --route 8001=10.77.2.1:80 & pids+=($!); pid_skep=$!
if [ -n "${BEFORE:-}" ]; then
  mkdir "$work/before"
  ip netns exec $p "$BEFORE" proxy --control "$work/before/proxy.sock" --route 8006=10.77.2.1:80 & pids+=($!); pid_before=$!
  PROXIES+=' before'
fi
ip netns exec $p haproxy -db -q -f "$work/haproxy.cfg" & pids+=($!); pid_haproxy=$!
ip netns exec $p haproxy -db -q -f "$work/splice.cfg" & pids+=($!); pid_splice=$!
ip netns exec $p nginx -e "$work/stream.log" -p "$work" -c "$work/stream.conf" & pids+=($!); pid_nginx=$!
# Its parent hears on descriptor 3 whether the port is open.
if [ -n "${DOCKER_PROXY:-}" ]; then
  GOMAXPROCS=1 ip netns exec $p "$DOCKER_PROXY" -proto tcp -host-ip 0.0.0.0 -host-port 8005 \
    -container-ip 10.77.2.1 -container-port 80 3>/dev/null & pids+=($!); pid_docker=$!
fi
pid_direct=
declare -A at=([direct]=10.77.2.1:80 [skep]=10.77.1.2:8001 [haproxy]=10.77.1.2:8002 [splice]=10.77.1.2:8003 [nginx]=10.77.1.2:8004 [docker]=10.77.1.2:8005
  [before]=10.77.1.2:8006)
for proxy in $PROXIES; do
  for _ in $(seq 200); do
    ip netns exec $c bash -c "exec 3<>/dev/tcp/${at[$proxy]/://}" 2>/dev/null && continue 2
    sleep 0.05
  done
  echo "$proxy does not listen" >&2; exit 1
done

rivals="haproxy,splice direct${BEFORE:+ before}"
idle_memory
compare_proxies
check_request_rates haproxy splice
enforce_budgets
