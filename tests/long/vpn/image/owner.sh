#!/bin/sh -e
# A VPN client that derives its firewall and routing rules from its interfaces in the same way as
# gluetun (github.com/qdm12/gluetun, internal/routing and internal/firewall). It has no DNS forwarder.
# The tunnel stays down while /tmp/down exists, and the script fails once /tmp/crash exists.
provider=203.0.113.1
# busybox's shell would prefer its own applet.
ip() { /bin/ip -4 "$@"; }
first_address() { ip -o addr show dev "$1" | awk -F '[ /]+' '{ print $4; exit }'; }
allow() { iptables -A "$@" -j ACCEPT; }

rm -f /tmp/crash
# During this delay, only skep's kill switch protects the member.
sleep 3
gateway=$(ip route show default | cut -d' ' -f3)
uplink=$(ip route show default | cut -d' ' -f5)
address=$(first_address "$uplink")

iptables -F
for chain in INPUT OUTPUT FORWARD; do iptables -P $chain DROP; done
for chain in INPUT OUTPUT; do allow $chain -m conntrack --ctstate ESTABLISHED,RELATED; done
allow INPUT -i lo
allow OUTPUT -o lo
allow OUTPUT -o tun0
allow OUTPUT -o "$uplink" -d $provider -p udp --dport 1194

# A local network is a route without a gateway on an Ethernet link.
ip route | awk '$2 == "dev" { print $1, $3 }' | while read -r subnet link; do
  [ "$(cat "/sys/class/net/$link/type")" = 1 ] || continue
  allow OUTPUT -o "$link" -s "$(first_address "$link")" -d "$subnet"
  allow INPUT -i "$link" -d "$subnet"
  ip rule add to "$subnet" lookup main pref 98
done
for subnet in $(echo "$FIREWALL_OUTBOUND_SUBNETS" | tr , ' '); do
  allow OUTPUT -o "$uplink" -s "$address" -d "$subnet"
  ip route replace "$subnet" via "$gateway" dev "$uplink" table 199
  ip rule add to "$subnet" lookup 199 pref 99
done
ip rule add from "$address" lookup 200 pref 100
ip route replace default via "$gateway" dev "$uplink" table 200

while sleep 0.2; do
  [ -e /tmp/down ] || openvpn --config /etc/openvpn.conf --client --nobind --remote $provider --redirect-gateway def1 || :
done &
until [ -e /tmp/crash ]; do sleep 0.2; done
exit 1
