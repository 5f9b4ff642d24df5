# shellcheck shell=sh
# Publishes a message each second over one connection, and receives it over another.
trap 'exit 0' INT TERM
while sleep 1; do mosquitto_sub -h mqtt -t sensor >>/shared/mqtt-messages; done &
while :; do
  while sleep 1; do echo 21.5; done | mosquitto_pub -h mqtt -t sensor -l
done &
wait
