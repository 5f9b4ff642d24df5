x-check: &check {interval: 1s, timeout: 20s, retries: 30}
services:
  db:
    image: $IMAGE
    environment: {PREFIX: db-}
    command: sh -c 'sleep 1; exec serve'
    volumes: ["./data:/data"]
    healthcheck: {<<: *check, test: "wget -qO- 127.0.0.1"}
  migrate:
    image: $IMAGE
    command: sh -c 'wget -qO- db && echo migrate >>/data/events'
    volumes: ["./data:/data"]
    depends_on: {db: {condition: service_healthy}}
  app:
    image: $IMAGE
    environment: {PREFIX: app-}
    volumes: ["./data:/data"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      db: {condition: service_healthy, restart: true}
  self:
    image: $IMAGE
    container_name: myself
    healthcheck: {<<: *check, retries: 10, test: "wget -qO- self && wget -qO- myself"}
  sick:
    image: $IMAGE
    restart: always
    ports: ["8082:80"]
    healthcheck: {<<: *check, retries: 1, test: [CMD, test, -e, /tmp/well]}
  inherited:
    image: $REGISTRY/checked:1
  disabled:
    image: $REGISTRY/checked:1
    healthcheck: {disable: true}
  starting:
    image: $IMAGE
    healthcheck: {test: "false", start_period: 1h}
  broken:
    image: $IMAGE
    command: "false"
  after-sick:
    image: $IMAGE
    depends_on: {sick: {condition: service_healthy}}
  after-broken:
    image: $IMAGE
    depends_on: {broken: {condition: service_completed_successfully}}
  optional:
    image: $IMAGE
    depends_on: {broken: {condition: service_completed_successfully, required: false}}
