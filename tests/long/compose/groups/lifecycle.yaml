services:
  app:
    image: $IMAGE
    restart: always
    environment: {VERSION: "${VERSION:-1}"}
    volumes: ["data:/data", /anonymous]
  image:
    image: $REGISTRY/settings:1
  signal:
    image: $IMAGE
    restart: "no"
    stop_signal: SIGUSR1
    volumes: ["signal:/data"]
  pool:
    image: $IMAGE
    profiles: [pool]
    deploy: {replicas: 2}
    volumes: ["pool:/data"]
  stubborn:
    image: $IMAGE
    stop_grace_period: 1s
    environment: {IGNORE_TERM: "1"}
volumes: {data: {}, signal: {}, pool: {}}
