#!/bin/sh
# A CGI program that responds with the client's address.
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$REMOTE_ADDR"
