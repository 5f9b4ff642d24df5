#!/bin/sh
# A CGI program that responds with the local address of the connection.
printf 'Content-Type: text/plain\r\n\r\n'
netstat -tn | awk -v client="$REMOTE_ADDR:$REMOTE_PORT" '$5 == client && sub(/:80$/, "", $4) { print $4; exit }'
