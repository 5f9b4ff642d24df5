#!/bin/sh -e
# A VPN server that masquerades its clients on eth0, as WireGuard images do.
iptables -t nat -A POSTROUTING -s 10.6.0.0/24 -o eth0 -j MASQUERADE
exec openvpn --config /etc/openvpn.conf --server 10.6.0.0 255.255.255.0 --topology subnet --dh none \
  --push 'route 10.77.0.0 255.255.255.0' --push 'route 203.0.113.5'
