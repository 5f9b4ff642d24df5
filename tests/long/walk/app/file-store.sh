#!/bin/sh
# Keeps the rows in a text file.   usage: /store start|stop|rows|add ROW
case $1 in
start) touch /data/rows && sync /data/rows /data ;;
add) echo "$2" >>/data/rows && sync /data/rows ;;
rows) cat /data/rows ;;
esac
