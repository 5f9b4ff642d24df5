#!/bin/sh -e
# A web server, and a name server that ignores clients outside the subnets of its interfaces.
httpd -p 0.0.0.0:80 -h /www
exec dnsmasq --no-daemon --local-service --no-resolv --address=/printer.test/192.0.2.7
