services:
  app:
    image: $IMAGE
    command: sh -c 'seq 3; exec serve'
    labels: {test.label: value}
    environment: {LEVEL: "${LEVEL:-base}"}
    volumes: ["data:/data"]
  pool:
    image: $IMAGE
    command: sh -c 'exec serve >&2'
    deploy: {replicas: 2}
  debug:
    image: $REGISTRY/settings:1
    profiles: [debug]
volumes: {data: {}}
