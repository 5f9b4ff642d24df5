# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests https.md with Caddy and with Traefik. Pebble is the ACME server, and validates the challenges
# on the floating IP.

acme_directory=https://$router:14000/dir

# Starts Pebble unless it runs, and pushes the images of the proxies, which trust it.
start_pebble() {
  [ ! -d "$work/pebble" ] || return 0
  mkdir "$work/pebble"
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext "subjectAltName=IP:$router" \
    -keyout "$work/pebble/key.pem" -out "$work/pebble/cert.pem" 2>/dev/null
  jq -n --arg dir "$work/pebble" --arg router "$router" '{pebble: {httpPort: 80, tlsPort: 443,
    listenAddress: "\($router):14000", managementListenAddress: "\($router):15000",
    certificate: "\($dir)/cert.pem", privateKey: "\($dir)/key.pem"}}' >"$work/pebble/config.json"
  PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 \
    pebble -config "$work/pebble/config.json" -dnsserver "$router:53" >"$work/pebble/log" 2>&1 &
  server_pids+=($!)
  wait_for "Pebble" fetch --cacert "$work/pebble/cert.pem" -o "$work/pebble/root.pem" "https://$router:15000/roots/0"
  push_proxies "$work/pebble/cert.pem"
}

count_orders() { grep -c 'Added order' "$work/pebble/log" || :; }

# Requests a site on the floating IP, and verifies its certificate.   usage: visit SITE CURL_OPTION…
visit() {
  fetch --cacert "$work/pebble/root.pem" --resolve "$1.example.com:443:$floating_ip" "${@:2}" "https://$1.example.com/"
}

sites_respond() { [[ $(visit blog) = 'Hello from'* && $(visit wiki) = 'Welcome to nginx!' ]] && echo yes; }

certificate_fingerprints() {
  local site
  for site in blog wiki; do
    visit $site -o /dev/null -w '%{certs}' | openssl x509 -noout -fingerprint -sha256 || return
  done
}

holds_floating_ip() { [[ $(as "root@$1" 'ip -4 address') = *" $floating_ip/"* ]]; }

# Drains the other nodes for a moment. That also moves the sites' replicas to the given node.
move_floating_ip_to() {
  local name
  for name in pi1 pi2 pi3; do [ $name = "$1" ] || skep_on pi1 node update --availability drain $name >/dev/null; done
  wait_for "$1 to hold the floating IP" holds_floating_ip "$1"
  # A replica stays where it is if the drain ends before its successor is prepared.
  for name in blog wiki; do eventually "the $name has moved" "$1" nodes_of pi1 "sites_$name"; done
  for name in pi1 pi2 pi3; do skep_on pi1 node update --availability active $name >/dev/null; done
  eventually "both sites respond before the failure" yes sites_respond
}

standby_of() { skep_on "$1" volume standby ls --format '{{.Node}} {{.State}}'; }

# Deploys the files in ~/sites, and cuts the power of the node that has the proxy and the floating IP.
# Then runs RECOVERY with the names of that node and of a survivor.   usage: check_proxy_failover RECOVERY
check_proxy_failover() {
  local orders_before orders fingerprints victim survivor standby failed_at
  # The guide's ACME server must have been replaced.
  as pi@pi1 "grep -rqF $acme_directory sites && ! grep -rqi letsencrypt sites" || die "the proxy would not use Pebble"
  as root@pi1 'cat >>/etc/ssl/certs/ca-certificates.crt' <"$work/pebble/root.pem"
  orders_before=$(count_orders)
  run_block pi@pi1 'compose up'
  eventually "both sites have a valid certificate" yes sites_respond
  # The next round copies the certificates.
  sleep 15
  run_block pi@pi1 'standby ls'
  orders=$(count_orders)
  [ "$orders" -ge $((orders_before + 2)) ] || die "Pebble's log lacks the orders of the two sites"
  fingerprints=$(certificate_fingerprints)

  victim=$(nodes_of pi1 sites_proxy)
  survivor=$(other_node "$victim")
  standby=$(standby_of pi1)
  move_floating_ip_to "$victim"
  power_off "$victim"
  failed_at=$SECONDS
  eventually "both sites respond after the failover" yes sites_respond
  say "the sites were down for $((SECONDS - failed_at)) s"
  expect "the proxy runs on the standby" "${standby% *}" nodes_of "$survivor" sites_proxy
  expect "the certificates are the same" "$fingerprints" certificate_fingerprints

  "$1" "$victim" "$survivor"
  expect "Pebble has received no new order" "$orders" count_orders
}

bring_node_back() {
  power_on "$1"
  start_daemon "$1"
  eventually "the old node becomes the standby" "$1 Current" standby_of "$2"
}

replace_node() {
  skep_on "$2" node demote "$1"
  skep_on "$2" node rm "$1"
  new_pi pi4
  output=$(skep_on "$2" join-token manager) join_as_printed pi4
  as pi@pi4 "mkdir sites && echo 'cd sites' >.session"
  open_guide https
  save_block pi@pi4 sites/compose.yaml 'image: traefik'
  run_block pi@pi4 'compose up'
  eventually "the project has a standby again" Current skep_on pi4 volume standby ls --format '{{.State}}'
  eventually "both sites respond after that deploy" yes sites_respond
}

prepare_sites() {
  form_cluster
  open_guide https
  run_block pi@pi1 '--floating-ip'
}

test_https() {
  start_pebble

  say "== Caddy"
  prepare_sites
  save_block pi@pi1 sites/compose.yaml 'image: caddy'
  save_block pi@pi1 sites/Caddyfile 'reverse_proxy'
  check_proxy_failover bring_node_back
  remove_machines

  say "== Traefik"
  prepare_sites
  save_block pi@pi1 sites/compose.yaml 'image: traefik'
  [[ $block = *checkNewVersion=false* ]] || die "Traefik would check for a new version"
  check_proxy_failover replace_node
}
