# A file for one Docker host. Only the constraints are added, to put a backend on every node.
services:
  traefik:
    image: traefik:1
    command:
      - --global.checkNewVersion=false
      - --entryPoints.web.address=:80
      - --providers.docker.exposedByDefault=false
      - --providers.providersThrottleDuration=100ms
    ports:
      - 80:80
    volumes:
      - ${API_SOCKET}:/var/run/docker.sock:ro
  # The default rule derives the host name from Compose's labels.
  one:
    image: web:1
    environment: [MESSAGE=one]
    expose: [80]
    labels: [traefik.enable=true]
    deploy: {placement: {constraints: [node.hostname == pi1]}}
  two:
    image: web:1
    environment: ["MESSAGE=${TWO:-two}"]
    ports: ["8080:80"]
    labels:
      - traefik.enable=true
      - traefik.http.routers.two.rule=Host(`two.test`)
    deploy: {placement: {constraints: [node.hostname == pi2]}}
  three:
    image: web:1
    container_name: three
    environment: [MESSAGE=three]
    healthcheck: {test: "test -e /tmp/ready", interval: 500ms, retries: 1000}
    labels:
      - traefik.enable=true
      - traefik.http.routers.three.rule=Host(`three.test`)
      - traefik.http.services.three.loadbalancer.server.port=80
    deploy: {placement: {constraints: [node.hostname == pi3]}}
