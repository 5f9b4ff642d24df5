x-list: [1]
services:
  web:
    image: web
    build: ./web
    command: [old]
    environment: [A=1, B=2]
    ports: ["80:80", "81:81"]
    volumes: ["./a:/a:ro", "./b:/b"]
    dns: [192.0.2.1]
    cap_add: [A, B]
    extra_hosts: ["a:192.0.2.1"]
    healthcheck: {test: [CMD, old], interval: 1s}
    logging: {driver: old, options: {a: b}}
    ulimits: {nofile: {soft: 1, hard: 2}, nproc: 1}
    depends_on: {db: {condition: service_healthy, required: false}}
    networks: {back: {aliases: [www]}}
    secrets: [key]
    tmpfs: ["/run:size=1m"]
    user: app
    hostname: kept
    privileged: true
    labels: {a: b}
    devices: ["/dev/a:/dev/a:r"]
    deploy: {placement: {constraints: [node.role==worker]}}
  db: {image: db, command: old, entrypoint: old, secrets: [key], logging: {options: {a: b}}}
  removed: {image: removed}
networks:
  back: {ipam: {config: [{subnet: 10.0.0.0/24}]}}
secrets:
  key: {file: old}
