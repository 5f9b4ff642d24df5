# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests cloud.md on two clusters. The first has a private network, and tests the proxies' settings for
# client addresses. The second is behind 1:1 NAT and HAProxy, and runs the site through deploys and failures.

# The address from which the test visits the site.
visitor=$public_router

# Prints the distinct lines of the input on one line.
distinct() { sort -u | xargs; }

# --- The cluster ---

# Opens the ports in the guide's table, and no others.
set_up_firewall() {
  local ports from sources port
  while IFS='|' read -r _ ports from _; do
    case $from in
    *'You and CI'*) sources="${addresses[laptop]}, ${addresses[ci]}" ;;
    *Anywhere*) sources=0.0.0.0/0 ;;
    *'The three VMs'*) sources="${addresses[vm1]}, ${addresses[vm2]}, ${addresses[vm3]}" ;;
    *) die "cloud.md opens ports to an unknown source:$from" ;;
    esac
    for port in ${ports//,/}; do allow_inbound "$port" "$sources"; done
  done < <(grep -E '^\| [0-9]+/(tcp|udp)' "$page")
}

new_vm() {
  new_machine "$1" admin
  as "admin@$1" 'sudo sh install.sh . && sudo groupadd --system -f skep && sudo usermod -aG skep admin' >/dev/null
}

# Runs a block with `init` on vm1, and the printed command on the others.   usage: form_cloud_cluster TEXT [JOIN_FLAGS]
form_cloud_cluster() {
  local join vm
  run_block admin@vm1 "$1"
  join=$(grep -o 'skep join --token .*' <<<"$output" | tail -n 1)
  for vm in vm2 vm3; do as admin@$vm "sudo $join ${2:-}"; done
  run_block admin@vm1 'check --cluster'
}

cluster_port_addresses() {
  as "root@$1" 'ss -Hltun' | awk '$5 ~ /:(2377|7946|7947)$/ { print $5 }' | distinct
}

leader_of() { skep_on "$1" node ls --format '{{.Hostname}} {{.ManagerStatus}}' | sed -n 's/ Leader$//p'; }

manager_addresses() { skep_on "$1" node inspect --format '{{.ManagerStatus.Addr}}' "${vms[@]}" | xargs; }

# Prints a VM that is none of the given ones.
other_vm() { printf '%s\n' "${vms[@]}" | grep -vxF -e "$1" -e "${2:-}" | sed -n 1p; }

# --- Client addresses ---

# Prints a setting from the guide's table, with vm2 as the load balancer.   usage: trust_setting PROXY HEADER
trust_setting() {
  awk -F '|' -v proxy="$1" -v header="$2" '$2 ~ proxy && $3 ~ header { split($4, parts, "`"); print parts[2] }' "$page" |
    sed 's/203\.0\.113\.10/10.1.0.12/' | grep . || die "cloud.md has no setting for $2 in $1"
}

# Each proxy responds with the address that it takes for the client's. Its first port reads X-Forwarded-For,
# and its second the PROXY protocol. Port 8000 trusts nothing.
deploy_proxies() {
  as admin@vm1 'cat >proxies.yaml && sudo skep stack deploy --detach=false -c proxies.yaml proxies >/dev/null' <<YAML
services:
  caddy:
    image: caddy:2
    ports: ["8000:80", "8001:81", "8002:82"]
    configs: [{source: caddy, target: /etc/caddy/Caddyfile}]
  nginx:
    image: nginx:alpine
    ports: ["8011:81", "8012:82"]
    configs: [{source: nginx, target: /etc/nginx/nginx.conf}]
  traefik:
    image: traefik:v3
    command:
      - --global.checkNewVersion=false
      - --providers.file.filename=/routes.yaml
      - --entryPoints.https.address=:81
      - $(trust_setting Traefik X-Forwarded-For)
      - --entryPoints.second.address=:82
      - $(trust_setting Traefik PROXY | sed 's/\.https\./.second./')
    ports: ["8021:81", "8022:82"]
    configs: [{source: traefik, target: /routes.yaml}]
configs:
  caddy:
    content: |
      {
        servers :81 {
          $(trust_setting Caddy X-Forwarded-For)
        }
        servers :82 {
          listener_wrappers {
            proxy_protocol {
              $(trust_setting Caddy PROXY)
            }
          }
        }
      }
      :80, :81, :82 {
        respond {client_ip}
      }
      :83 {
        respond {header.X-Forwarded-For}
      }
  nginx:
    content: |
      user root; daemon off; pid /tmp/pid; events {}
      http {
        access_log off;
        $(trust_setting nginx Either)
        server { listen 81; real_ip_header X-Forwarded-For; return 200 \$\$remote_addr; }
        server { listen 82 proxy_protocol; real_ip_header proxy_protocol; return 200 \$\$remote_addr; }
      }
  traefik:
    content: |
      http:
        routers: {all: {rule: 'PathPrefix("/")', service: echo}}
        services: {echo: {loadBalancer: {servers: [{url: "http://caddy:83"}]}}}
YAML
}

# Requests a port of vm1 from vm2, and prints the first address in the response.   usage: client_seen_on PORT CURL_OPTIONS
client_seen_on() { as admin@vm2 "curl -fsS --max-time 5 $2 http://10.1.0.11:$1/" | cut -d , -f 1; }

# The same with a PROXY header that names 198.51.100.8.   usage: proxied_client_seen_on PORT
proxied_client_seen_on() {
  printf '%s\r\n' 'PROXY TCP4 198.51.100.8 10.1.0.11 40000 80' 'GET / HTTP/1.0' 'Host: shop' '' |
    as admin@vm2 "timeout 5 bash -c 'exec 3<>/dev/tcp/10.1.0.11/$1; cat >&3; cat <&3'" | tail -n 1 | cut -d , -f 1
}

check_trust_settings() {
  local header='-H "X-Forwarded-For: 198.51.100.7"' proxy port=8001
  deploy_proxies
  for proxy in Caddy nginx Traefik; do
    eventually "$proxy trusts X-Forwarded-For" 198.51.100.7 client_seen_on $port "$header"
    expect "$proxy trusts the PROXY header" 198.51.100.8 proxied_client_seen_on $((port + 1))
    port=$((port + 10))
  done
  expect "without a setting, the client is the balancer" 10.1.0.12 client_seen_on 8000 "$header"
}

check_private_network() {
  local vm address
  for vm in "${vms[@]}"; do
    new_vm "$vm"
    connect_to_private_network "$vm"
  done
  form_cloud_cluster '--listen-addr eth1' '--listen-addr eth1'
  # Port 7947 opens with the first published port.
  check_trust_settings
  for vm in "${vms[@]}"; do
    address=10.1.0.1${vm#vm}
    expect "the cluster's ports of $vm are private" "$address:2377 $address:7946 $address:7947" \
      cluster_port_addresses "$vm"
  done
}

# --- The site ---

# Requests the site through the load balancer or a VM, and verifies its certificate.
#   usage: visit_shop MACHINE PATH CURL_OPTION…
visit_shop() {
  fetch --cacert "$work/pebble/root.pem" --resolve "shop.example.com:443:${addresses[$1]}" "${@:3}" \
    "https://shop.example.com$2"
}

shop_certificate() { visit_shop balancer / -o /dev/null -w '%{certs}' | openssl x509 -noout -fingerprint -sha256; }

shop_sql() { skep_on "$1" compose -p shop exec -T db psql -U postgres -qAt -c "$2"; }

# Prints the distinct releases of the application's replicas.
releases() {
  local slot
  for slot in 1 2 3; do skep_on vm1 exec "shop-app-$slot" cat /release; done | distinct
}

standby_states() { skep_on "$1" volume standby ls --format '{{.State}}' | distinct; }

start_balancer() {
  new_machine balancer
  save_block root@balancer haproxy.cfg 'listen shop'
  as root@balancer 'haproxy -D -f haproxy.cfg'
}

prepare_ci() {
  new_builder ci
  allow_login root@ci "admin@vm1"
  as root@ci "ssh-keyscan -t ed25519 ${addresses[vm1]} >>.ssh/known_hosts"
  as admin@vm1 "sed -i 's/^/restrict,command=\"skep system dial-stdio\" /' .ssh/authorized_keys"
  save_block root@ci site/compose.yaml 'image: caddy'
  save_block root@ci site/Caddyfile 'reverse_proxy'
  [[ $block = *"$acme_directory"* && $block != *letsencrypt* ]] || die "Caddy would not use Pebble"
  as root@ci 'cat >site/shop.py' <tests/long/guides/lib/shop.py
  as root@ci 'cat >site/Dockerfile' <<'DOCKERFILE'
FROM docker.io/library/shop-base:1
COPY shop.py release /
DOCKERFILE
}

# Runs the CI job.   usage: deploy_release NAME
deploy_release() {
  as root@ci "echo $1 >site/release"
  try_block root@ci 'compose up --build'
}

# Waits until the cluster can lose a VM.
wait_until_redundant() {
  eventually "all VMs are managers" 3 count_managers vm1
  eventually "all replicas run" 3/3 replicas_of vm1 shop_app
  eventually "the standby is current" Current standby_states vm1
  wait_for "the site to accept orders" visit_shop balancer /probe -X POST
}

# The leader moves a replica to a VM about a minute after its return.
wait_until_spread() {
  eventually "each VM has a replica" "${vms[*]}" nodes_of vm1 shop_app
  eventually "all replicas run" 3/3 replicas_of vm1 shop_app
}

# --- Load ---

# Places one order after another, each on a new connection. An order's name is the time of its request
# in microseconds. Prints that, the time of the response, and `ok` or the error.
place_orders() {
  local item result
  while [ -e "$work/load/running" ]; do
    item=${EPOCHREALTIME/[.,]/}
    if result=$(visit_shop balancer "/$item" -X POST 2>&1); then result=ok; else sleep 0.3; fi
    echo "$item ${EPOCHREALTIME/[.,]/} ${result//$'\n'/ }"
  done
}

start_load() {
  local client
  rm -rf "$work/load"
  mkdir "$work/load"
  touch "$work/load/"{running,log}
  load_pids=()
  for client in 1 2 3 4; do
    place_orders >>"$work/load/log" &
    load_pids[client]=$!
  done
  wait_for "the first orders" last_orders_succeeded 0
}

# Whether the last 20 orders were all placed after a time, and succeeded.   usage: last_orders_succeeded MICROSECONDS
last_orders_succeeded() {
  [ "$(tail -n 20 "$work/load/log" | awk -v since="$1" '$1 > since && $3 == "ok"' | wc -l)" = 20 ]
}

# Prints the failed requests that began after a time.   usage: failed_requests MICROSECONDS
failed_requests() { awk -v since="$1" '$1 > since && $3 != "ok"' "$work/load/log"; }

# Waits until the site works, and stops the clients. Sets $failed to the number of failed requests, and
# $outage to the longest time without a confirmed order, in seconds.
stop_load() {
  WAIT_SECONDS=120 wait_for "the site to accept orders" last_orders_succeeded "${EPOCHREALTIME/[.,]/}"
  rm "$work/load/running"
  wait "${load_pids[@]}"
  failed=$(failed_requests 0 | wc -l)
  outage=$(awk '$3 == "ok" { print $2 }' "$work/load/log" | sort -n |
    awk 'NR > 1 && $1 - previous > longest { longest = $1 - previous } { previous = $1 }
      END { printf "%.0f", longest / 1e6 }')
  say "$failed of $(wc -l <"$work/load/log") requests failed, and the longest outage took $outage s"
}

check_no_request_failed() {
  [ "$failed" = 0 ] || die "$1 lost requests: $(failed_requests 0)"
  say "ok: $1 loses no request"
}

# usage: check_outage DESCRIPTION MAX_SECONDS
check_outage() {
  [ "$outage" -le "$2" ] || die "after $1, the site was down for $outage s, expected at most $2 s"
  say "ok: after $1, the site works within $2 s"
}

# Prints the confirmed orders that the database lacks, oldest first.   usage: lost_orders MANAGER
lost_orders() {
  shop_sql "$1" 'SELECT item FROM orders' | sort >"$work/load/stored" || return
  awk '$3 == "ok" { print $1 }' "$work/load/log" | sort | comm -23 - "$work/load/stored"
}

# --- The guide's promises ---

check_first_deploy() {
  local machine
  run_block admin@vm1 'secret create'
  deploy_release first || die "the first deploy failed: $output"
  shop_sql vm1 'CREATE TABLE orders (item text)'
  run_block admin@vm1 'standby add'
  for machine in balancer "${vms[@]}"; do
    eventually "$machine serves the certificate, and the application sees the visitor's address" \
      "first $visitor" visit_shop "$machine" /
    expect "$machine redirects HTTP" https://shop.example.com/ fetch -w '%{redirect_url}' \
      --resolve "shop.example.com:80:${addresses[$machine]}" http://shop.example.com/
  done
  expect "a visitor cannot choose its address" "first $visitor" visit_shop balancer / -H 'X-Forwarded-For: 198.51.100.7'
  wait_until_redundant
  run_block admin@vm1 'check --cluster'
  printed '^port 7947/tcp +ok'
}

check_laptop() {
  new_machine laptop
  allow_login pi@laptop admin@vm1
  as pi@laptop "ssh-keyscan -t ed25519 ${addresses[vm1]} >>.ssh/known_hosts"
  as root@laptop 'cat >/usr/local/bin/docker && chmod +x /usr/local/bin/docker' <"$DOCKER_CLIENT"
  as root@vm1 'ln -sf skep /usr/bin/docker'
  run_block pi@laptop 'docker -H'
}

check_releases() {
  start_load
  deploy_release second || die "the second deploy failed: $output"
  stop_load
  check_no_request_failed "a deploy"
  expect "all replicas have the new release" second releases
  expect "the replicas are still spread" "${vms[*]}" nodes_of vm1 shop_app

  start_load
  ! deploy_release broken || die "an unhealthy release does not fail the job: $output"
  printed '^service app: .*health check'
  eventually "the unhealthy release is rolled back" rollback_completed \
    skep_on vm1 service inspect --format '{{.UpdateStatus.State}}' shop_app
  expect "all replicas have the previous release" second releases
  stop_load
  check_no_request_failed "an unhealthy release"
}

check_switchover() {
  expect "the database is on vm1" vm1 nodes_of vm1 shop_db
  start_load
  run_block admin@vm1 '--move-volumes'
  stop_load
  check_outage "a switchover" 15
  expect "a switchover loses no write" '' lost_orders vm1
  wait_until_redundant
}

restart_vm() {
  power_on "$1"
  start_daemon "$1"
  wait_until_redundant
}

# Does what skep.service does at a shutdown.
shut_down() {
  skep_on "$1" system shutdown
  power_off "$1"
}

check_loss_of_leader() {
  local leader survivor died_at
  leader=$(leader_of vm1)
  survivor=$(other_vm "$leader")
  [ "$leader" != "$(nodes_of vm1 shop_db)" ] || die "the leader has the database, so its loss would test nothing new"
  wait_until_spread
  start_load
  power_off "$leader"
  died_at=${EPOCHREALTIME/[.,]/}
  eventually "a new leader marks $leader as down" Down status_of "$survivor" "$leader"
  eventually "the lost replica is replaced" 3/3 replicas_of "$survivor" shop_app
  stop_load
  check_outage "the loss of the leader" 10
  expect "the loss of the leader fails only the requests under way" '' failed_requests "$died_at"
  expect "the loss of the leader loses no write" '' lost_orders "$survivor"
  expect "the managers keep their public addresses" \
    "${addresses[vm1]}:2377 ${addresses[vm2]}:2377 ${addresses[vm3]}:2377" manager_addresses "$survivor"
  restart_vm "$leader"
}

check_shutdown_of_other_vm() {
  local vm pid slow_requests=() cut=0
  vm=$(other_vm "$(nodes_of vm1 shop_db)")
  wait_until_spread
  start_load
  # The VM forwards these orders. Its own replica gets some, and connects to the database during the shutdown.
  for _ in {1..6}; do
    visit_shop "$vm" /slow -X POST &
    slow_requests+=($!)
  done
  wait_for "the connections to $vm" has_connections_to "$vm" 6
  shut_down "$vm"
  for pid in "${slow_requests[@]}"; do wait "$pid" || cut=$((cut + 1)); done
  [ $cut = 0 ] || die "the shutdown of $vm cut $cut of 6 requests that were under way"
  stop_load
  check_no_request_failed "the shutdown of a VM without the database"
  restart_vm "$vm"
}

# usage: has_connections_to VM COUNT
has_connections_to() { [ "$(ss -Htn state established dst "${addresses[$1]}:443" | wc -l)" -ge "$2" ]; }

# Ends the database's VM under load, and waits for the failover. Sets $victim and $survivor, and $ended_at
# in microseconds.   usage: fail_over shut_down|power_off
fail_over() {
  local certificate orders
  victim=$(nodes_of vm1 shop_db)
  survivor=$(other_vm "$victim")
  certificate=$(shop_certificate)
  orders=$(count_orders)
  expect "Caddy and the database share a VM" "$victim" nodes_of vm1 shop_proxy
  start_load
  # Some of the writes are then older than a round of the standby.
  sleep 20
  ended_at=${EPOCHREALTIME/[.,]/}
  "$1" "$victim"
  stop_load
  check_outage "$1 of the database's VM" 50
  expect "the certificate is the same" "$certificate" shop_certificate
  expect "Pebble has received no new order" "$orders" count_orders
}

check_loss_of_database_vm() {
  local victim survivor ended_at lost oldest age
  fail_over shut_down
  expect "the shutdown loses no write" '' lost_orders "$survivor"
  restart_vm "$victim"

  fail_over power_off
  lost=$(lost_orders "$survivor")
  oldest=${lost%%$'\n'*}
  age=$(((ended_at - ${oldest:-$ended_at}) / 1000000))
  say "the failover lost $(wc -w <<<"$lost") writes, from the last $age s"
  [ $age -le 15 ] || die "the failover lost writes from before the last round"
  restart_vm "$victim"
}

test_cloud() {
  local vm
  start_pebble
  push_shop_base
  start_cloud_network
  open_guide cloud
  set_up_firewall

  say "== on a private network"
  check_private_network
  remove_machines

  say "== behind 1:1 NAT"
  for vm in "${vms[@]}"; do new_vm "$vm"; done
  form_cloud_cluster '--advertise-addr 203.0.113.11'
  start_balancer
  start_sshd vm1
  prepare_ci
  check_first_deploy
  check_laptop
  check_releases
  check_switchover
  check_loss_of_leader
  check_shutdown_of_other_vm
  check_loss_of_database_vm
}
