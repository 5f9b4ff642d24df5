#!/bin/sh
# The application's only page, a CGI program. It reads a column that only one schema version has.
total=$(psql -h db -XqAt -c "SELECT sum(price_v$SCHEMA) FROM products") || exit
printf 'Content-Type: text/plain\r\n\r\nrevision %s, total %s\n' "$REVISION" "$total"
