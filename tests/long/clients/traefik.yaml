# Traefik on the manager routes by labels to a backend on a worker.
services:
  traefik:
    image: traefik:1
    command:
      - --global.checkNewVersion=false
      - --entryPoints.web.address=:80
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.refreshSeconds=1
      - --providers.providersThrottleDuration=100ms
    ports:
      - 80:80
    volumes:
      - ${API_SOCKET}:/var/run/docker.sock:ro
    deploy:
      placement:
        constraints: [node.role == manager]
  backend:
    image: web:1
    environment:
      MESSAGE: first
    deploy:
      placement:
        constraints: [node.hostname == pi2]
      labels:
        traefik.enable: "true"
        traefik.http.routers.backend.rule: Host(`first.test`)
        traefik.http.services.backend.loadbalancer.server.port: "80"
