#!/bin/sh
# The CGI program that stores a row. It responds once the row is on the disk.
echo "$QUERY_STRING" >>/data/rows && sync /data/rows && printf 'Content-Type: text/plain\r\n\r\nstored\n'
