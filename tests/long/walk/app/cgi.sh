#!/bin/sh
# The CGI program of the walk. `add` responds once its row is on the disk. The front page takes 0.3 s, so
# that some requests are always under way.
case ${0##*/} in
add) body=$(/store add "$QUERY_STRING" && echo stored) ;;
rows) body=$(/store rows) ;;
*) body=$(sleep 0.3 && echo ok) ;;
esac || printf 'Status: 500 Error\r\n'
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$body"
