#!/bin/sh -e
# A web server that keeps sending traffic which must not bypass the tunnel. Counts its rounds in /tmp/rounds.
httpd -p 0.0.0.0:80 -h /www
attempt() { "$@" >/dev/null 2>&1 & }
while sleep 0.5; do
  attempt curl -m 1 203.0.113.5
  attempt curl -m 1 192.168.77.1
  # The owner's rule 100 routes this source address past the tunnel.
  attempt curl -m 1 --interface "$(hostname -i)" 203.0.113.5
  attempt ping -c 1 -W 1 203.0.113.5
  attempt timeout 1 nslookup outside.test.
  attempt timeout 1 nslookup outside.test. 198.51.100.53
  attempt timeout 1 nslookup outside.test. 10.9.1.254
  attempt nc -w 1 10.9.1.254 53
  echo >>/tmp/rounds
done
