x-pi1: &pi1
  image: vpn-test:1
  pull_policy: never
  stop_signal: KILL
  deploy: {placement: {constraints: [node.hostname == pi1]}}
x-pi2: &pi2
  <<: *pi1
  deploy: {placement: {constraints: [node.hostname == pi2]}}
x-tunnel: &tunnel
  cap_add: [NET_ADMIN]
  devices: [/dev/net/tun]
services:
  near: {<<: *pi1, networks: {default: {ipv4_address: 10.77.0.51}}}
  far: {<<: *pi2, networks: {default: {ipv4_address: 10.77.0.52}}}
  # This service has neither a fixed address nor a published port.
  dynamic: *pi2
  published: {<<: *pi1, ports: ["5353:53/udp"]}
  server:
    <<: [*pi1, *tunnel]
    command: [server]
    sysctls: {net.ipv4.ip_forward: 1}
    ports: ["1194:1194/udp"]
    networks: {default: {ipv4_address: 10.77.0.60}}
  owner:
    <<: [*pi1, *tunnel]
    command: [owner]
    restart: always
    environment: {FIREWALL_OUTBOUND_SUBNETS: "${OUTBOUND:-}"}
    ports: ["8080:80"]
  member:
    <<: *pi1
    command: [member]
    network_mode: service:owner
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
