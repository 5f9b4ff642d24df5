# shellcheck shell=bash disable=SC2154 # tests/long/vpn/run.sh sets the variables.
# Builds the image and the network around the nodes.

# Starts a program in a machine's network namespace, or with "b" in that of the switch.
spawn() { nsenter "--net=/run/netns/$swarm_ns$1" "${@:2}" >>"$swarm_dir/lan.log" 2>&1 </dev/null & }

# All ends of the tunnels use one self-signed certificate.
openvpn_config() {
  local key=$swarm_dir/key.pem cert=$swarm_dir/cert.pem
  openssl genpkey -algorithm ed25519 -out "$key"
  openssl req -x509 -key "$key" -subj /CN=test -out "$cert"
  printf '%s\n' 'dev tun0' '<key>' "$(<"$key")" '</key>' '<cert>' "$(<"$cert")" '</cert>' \
    "peer-fingerprint $(openssl x509 -in "$cert" -noout -fingerprint -sha256 | cut -d= -f2)"
}

load_vpn_image() {
  local name
  mkdir -p "$root"/{etc,tmp}
  install_programs "$root" /usr/sbin/{dnsmasq,openvpn} /usr/bin/curl /bin/ip
  install_iptables "$root"
  for name in awk cut hostname killall nc nslookup ping rm touch tr wc; do ln -s busybox "$root/bin/$name"; done
  for name in member owner peer server; do install "tests/long/vpn/image/$name.sh" "$root/bin/$name"; done
  install -D tests/long/compose/image/client.sh "$root/www/cgi-bin/client"
  printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/:/bin/sh >"$root/etc/passwd"
  openvpn_config >"$root/etc/openvpn.conf"
  pack_image "$root" vpn-test:1 '{"Cmd": ["peer"], "Env": ["PATH=/bin:/usr/bin:/usr/sbin"]}' "$(dpkg --print-architecture)"
  load_image "$root.tar"
}

# The switch has the addresses of all other hosts, except for a laptop at 10.9.1.4:
#   10.9.1.254     the LAN's router         203.0.113.1   the VPN provider, whose clients are in 10.8.0.0/24
#   192.168.77.1   another private subnet   203.0.113.5   a web server
#   198.51.100.53  the nodes' name server   203.0.113.9   a client
start_outside() {
  local address
  for address in 10.9.1.254/24 192.168.77.1 198.51.100.53 203.0.113.{1,5,9}; do
    on_switch ip addr add "$address" dev br0
  done
  on_switch ip link set lo up
  machine_network 4
  spawn b busybox httpd -f -p 0.0.0.0:80 -h "$root/www"
  spawn b dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --address=/outside.test/203.0.113.5
  spawn b openvpn --config "$root/etc/openvpn.conf" --local 203.0.113.1 --server 10.8.0.0 255.255.255.0 \
    --topology subnet --dh none
  # Records the packets that arrive outside the tunnel, although a member may send them only through it.
  on_switch nft -f - <<'NFT'
table ip watch {
  set leaks { typeof ip daddr . ip protocol; flags dynamic; }
  chain input {
    type filter hook input priority 0;
    iif br0 ip daddr { 192.168.77.1, 203.0.113.5 } add @leaks { ip daddr . ip protocol }
    iif br0 meta l4proto { tcp, udp } th dport 53 add @leaks { ip daddr . ip protocol }
  }
}
NFT
}

stop_services() { ip netns del "${swarm_ns}4"; }
