x-app: &app
  image: $IMAGE
  volumes: ["./runs:/runs"]
  # Exits twice with the given status, and then stays up.
  entrypoint: [sh, -c, 'echo run >>/runs/$$0; [ $$(wc -l </runs/$$0) -gt 2 ] || exit $$1; exec serve']
services:
  default: {<<: *app, command: default 3}
  deploy: {<<: *app, command: deploy 0, deploy: {resources: {limits: {memory: 64m}}}}
  never: {<<: *app, command: never 3, restart: "no"}
  success: {<<: *app, command: success 0, restart: on-failure}
  limited: {<<: *app, command: limited 3, restart: "on-failure:1"}
  failure: {<<: *app, command: failure 3, restart: on-failure}
  always: {<<: *app, command: always 0, restart: always}
  unless: {<<: *app, command: unless 0, restart: unless-stopped}
