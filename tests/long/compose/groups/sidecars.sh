# shellcheck shell=bash disable=SC2016,SC2154
# Shared namespaces and fixed addresses.
fetch() { inside "$1" "timeout 10 wget -qO- http://$2"; }
shares() { [ "$(inside owner "readlink /proc/self/ns/$2")" = "$(inside "$1" "readlink /proc/self/ns/$2")" ]; }
step compose up -d member
check starts_owner 'member;owner' sorted compose ps --services
step compose up -d
eventually loopback owner fetch member 127.0.0.1
eventually name_of_owner member fetch client owner:81
eventually published_port 'member;member;member' from_each_host 8080
check hostname gateway inside member hostname
check extra_hosts 10.9.1.77 inside member 'awk "/printer/ { print \$1 }" /etc/hosts'
check shared_memory member inside owner 'cat /dev/shm/index.html'
check shared_ipc 0 status shares member ipc
check shared_processes 0 status shares monitor pid
check own_processes 1 status shares member pid
check own_network 1 status shares monitor net
check fixed_address owner fetch client 10.77.0.53
check name_has_fixed_address 10.77.0.53 inside client 'nslookup -type=a owner. | sed -n "s/^Address: //p"'
eventually source_address 10.77.0.53 fetch member client/cgi-bin/client
check run_joins owner compose run --rm -T --entrypoint wget member -qO- 127.0.0.1
step compose up -d --force-recreate
eventually recreated member fetch client 10.77.0.53:81
step compose stop
step compose start
eventually started member fetch client 10.77.0.53:81
echo 'services: {member: {ports: ["8081:81"]}}' >ports.yaml
check port_on_member 1 status compose -f compose.yaml -f ports.yaml up -d
echo 'services: {client: {networks: {default: {ipv4_address: 10.77.0.53}}}}' >clash.yaml
check address_in_use 1 status compose -f compose.yaml -f clash.yaml up -d
