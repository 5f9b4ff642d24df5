services:
  owner:
    image: $IMAGE
    hostname: gateway
    environment: {NAME: owner}
    ipc: shareable
    ports: ["8080:81"]
    extra_hosts: ["printer:10.9.1.77"]
    networks: {default: {ipv4_address: 10.77.0.53}}
  member:
    image: $IMAGE
    entrypoint: [sh, -c, "echo member >/dev/shm/index.html; exec httpd -f -p 81 -h /dev/shm"]
    stop_signal: KILL
    network_mode: service:owner
    ipc: service:owner
  monitor:
    image: $IMAGE
    pid: service:owner
  client:
    image: $IMAGE
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
