x-app: &app
  image: $IMAGE
  # Queries for unknown names go to the switch, which runs no name server.
  dns: 10.9.1.100
services:
  web:
    <<: *app
    container_name: website
    hostname: webhost
    environment: {NAME: web}
    ports: ["8080:80", "127.0.0.1:8081:80"]
    networks: {default: {aliases: [www.example.test]}, back: {}}
  client:
    <<: *app
    links: ["web:linked"]
    extra_hosts: ["printer:10.9.1.77", "host.docker.internal:host-gateway"]
    networks: [default, common]
  db:
    <<: *app
    environment: {NAME: own}
  hidden:
    <<: *app
    environment: {NAME: hidden}
    networks: [back]
  pool:
    <<: *app
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
  offline:
    image: $IMAGE
    network_mode: none
networks:
  back: {internal: true}
  common: {name: shared}
