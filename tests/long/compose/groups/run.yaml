services:
  app:
    image: $REGISTRY/settings:1
    restart: always
    container_name: application
    environment: {NAME: service}
    working_dir: /www
    ports: ["8084:80"]
    volumes: ["data:/data"]
    depends_on: [db]
    secrets: [token]
    # Docker Compose ignores placement.
    deploy: {placement: {constraints: [node.hostname == pi3]}}
  db:
    image: $IMAGE
    environment: {NAME: db}
  tool:
    image: $IMAGE
    profiles: [tools]
    command: echo default command
    healthcheck: {test: "false", interval: 1s, retries: 1}
volumes: {data: {}}
secrets:
  token: {environment: TOKEN}
