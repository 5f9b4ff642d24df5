x-list: [2]
services:
  web:
    build: {target: test}
    command: new
    environment: {A: 3, B: }
    ports: ["82:82", "80:80"]
    volumes: ["./c:/a"]
    dns: 192.0.2.2
    cap_add: [B, C]
    extra_hosts: {a: 192.0.2.2}
    healthcheck: {test: [CMD, new]}
    logging: {driver: new, options: {c: d}}
    ulimits: {nofile: 5, nproc: {soft: 1, hard: 3}}
    depends_on: [db]
    networks: [back]
    secrets: [{source: new, target: /run/secrets/key}]
    tmpfs: "/run:size=2m"
    user: !reset
    hostname:
    privileged: false
    labels: !override [c=d]
    devices: ["/dev/b:/dev/a"]
    deploy: {placement: {constraints: [node.role==worker, node.labels.a==b]}}
  db: {command: , entrypoint: [], logging: {driver: new, options: {c: d}}}
  removed: !reset
networks:
  back: {ipam: {config: [{subnet: 10.0.0.0/24, gateway: 10.0.0.1}, {subnet: 10.0.1.0/24}]}}
---
secrets:
  new: {file: new}
