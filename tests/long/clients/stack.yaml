# The stack that Docker's CLI and Ansible deploy.
version: "3.8"
services:
  web:
    image: web:1
    environment:
      MESSAGE: from-stack
    ports:
      - 8080:80
    volumes:
      - data:/data
    healthcheck:
      test: ["CMD", "true"]
      interval: 1s
    logging:
      driver: json-file
      options:
        max-size: 1m
    deploy:
      placement:
        constraints: [node.hostname == pi2]
      restart_policy:
        delay: 100ms
  agent:
    image: web:1
    deploy:
      mode: global
volumes:
  data:
