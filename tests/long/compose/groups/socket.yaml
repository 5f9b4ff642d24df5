services:
  proxy:
    image: $REGISTRY/curl:1
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
  site:
    image: $IMAGE
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
    expose: ["80"]
    labels: {test.role: site}
  named:
    image: $REGISTRY/settings:1
    container_name: blog
    ports: ["8083:80"]
    labels: {test.rule: "Host(`blog.test`)"}
