# shellcheck shell=sh
# Mosquitto, which by default would accept only local clients and store nothing.
printf '%s\n' 'listener 1883' 'allow_anonymous true' 'persistence true' 'persistence_location /mosquitto/' >/tmp/mosquitto.conf
exec /usr/sbin/mosquitto -c /tmp/mosquitto.conf 2>>/shared/mqtt.log
