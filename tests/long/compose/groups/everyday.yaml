services:
  db:
    image: $IMAGE
    volumes: ["./data:/data"]
    healthcheck: {test: "test ! -e /tmp/sick", interval: 1s, retries: 1}
  web:
    image: $IMAGE
    environment: {VALUE: "${VALUE:-1}"}
    depends_on: {db: {condition: service_healthy}}
