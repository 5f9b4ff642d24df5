# shellcheck shell=bash disable=SC2016,SC2154
# Names, isolation, published ports and client addresses.
fetch() { inside "$1" "timeout 10 wget -qO- http://$2"; }
cat >other.yaml <<'YAML'
name: other
services:
  db: {image: $IMAGE, environment: {NAME: other}, networks: {default: {aliases: [otherdb]}}}
  clash: {image: $IMAGE, ports: ["8080:80"], profiles: [clash]}
networks:
  default: {name: shared, external: true}
YAML
check missing_external_network 1 status compose -f other.yaml up -d
step compose up -d
step compose -f other.yaml up -d
eventually service_name web fetch client web
check upper_case_name web fetch client WEB
check container_name web fetch client website
check hostname web fetch client webhost
check alias web fetch client www.example.test
check link web fetch client linked
check name_with_network web fetch client web.network_default
eventually other_project other fetch client otherdb
eventually own_project_first own inside client 'for i in $(seq 10); do wget -qO- db; done | sort -u'
check generated_name own fetch client network-db-1
check resolv_conf 'nameserver 127.0' inside client 'grep ^nameserver /etc/resolv.conf | cut -d. -f1,2'
check resolver_address 0 status inside client 'nslookup -type=a web. 127.0.0.11'
eventually replica_addresses 3 inside client 'nslookup -type=a pool. | grep -c ^Name'
check ping 0 status inside client 'ping -c 1 -W 5 db'
check listen_on_own_name 0 status inside db 'httpd -p "$(nslookup -type=a db. | sed -n "s/^Address: //p"):81"'
check extra_hosts 10.9.1.77 inside client 'awk "/printer/ { print \$1 }" /etc/hosts'
eventually second_network hidden fetch web hidden
check name_on_other_network 0 inside client 'timeout 2 nslookup -type=a hidden. | grep ^Name | wc -l'
hidden_address=$(inside hidden 'hostname -i') || record error step "hidden has no address"
check address_on_shared_network hidden fetch web "$hidden_address"
check address_on_other_network blocked inside client "nc -w 2 $hidden_address 80 || echo blocked"
check outbound '{}' fetch client "$REGISTRY/v2/"
check internal_network blocked inside hidden "nc -w 2 ${REGISTRY/:/ } || echo blocked"
check no_network lo inside offline 'ls /sys/class/net'
check interfaces 'eth0;lo' inside db 'ls /sys/class/net'
eventually published_port 'web;web;web' from_each_host 8080
check lan_client '10.9.1.100;*' from_each_host 8080/cgi-bin/client
check routed_client '203.0.113.5;*' from_each_host 8080/cgi-bin/client --interface 203.0.113.5
sees_each_replica() {
  local index
  for index in 1 2 3; do
    compose exec -T --index $index pool sh -c '[ "$(wget -qO- web/cgi-bin/client)" = "$(hostname -i)" ]; echo $?'
  done | sort -u
}
check container_client 0 sees_each_replica
check loopback_port_from_lan 'curl 7;*' from_each_host 8081
check loopback_port web nsenter "--net=/run/netns/$swarm_ns${hosts[0]}" curl -sS -m 10 127.0.0.1:8081
check host_gateway web fetch client host.docker.internal:8080
check hairpin web fetch web "10.9.1.${hosts[1]}:8080"
check exec_by_container_name web cli exec website cat /www/index.html
check logs_by_container_name start cli logs website
check ps_container_name website compose ps --format '{{.Name}}' web
check ps_ports '*8080*' sorted matching '[0-9.]+:808[01]->80/tcp' compose ps --format '{{.Ports}}' web
check ps_publishers '[8080,8081]' json '[.Publishers[].PublishedPort] | unique' compose ps --format json web
check scale_with_container_name 1 status compose up -d --scale web=2 web
check port_in_use 1 status compose -f other.yaml up -d clash
step compose stop web
# curl's status cannot tell a refused connection from one that is reset immediately.
connection_errors() {
  local n
  for n in "${hosts[@]}"; do
    on_switch python3 -c "import socket; socket.create_connection(('10.9.1.$n', 8080), 2).recv(1)" 2>&1 |
      tail -n 1 | cut -d: -f1 || true
  done | sort -u
}
eventually stopped_port ConnectionRefusedError connection_errors
check port_of_stopped_service 0 status compose -f other.yaml up -d clash
step compose -f other.yaml --profile clash down
