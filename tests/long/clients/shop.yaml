# The project that Ansible's Compose module deploys.
services:
  web:
    image: web:1
    environment: {MESSAGE: "${MESSAGE}"}
    configs: [settings]
    volumes: ["data:/data"]
configs:
  settings: {content: "message = ${MESSAGE}"}
volumes:
  data:
