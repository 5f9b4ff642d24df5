services:
  plain:
    image: $IMAGE
  tuned:
    image: $IMAGE
    user: app
    group_add: [video, "77"]
    working_dir: /new/directory
    hostname: box
    domainname: example.test
    init: true
    tty: true
    stdin_open: true
    read_only: true
    shm_size: 16m
    mem_limit: 64m
    pids_limit: 99
    oom_score_adj: 200
    cap_drop: [ALL]
    cap_add: [NET_ADMIN]
    security_opt: ["no-new-privileges:true"]
    sysctls: {net.core.somaxconn: 777}
    ulimits: {nofile: {soft: 500, hard: 600}}
    devices: ["/dev/zero:/dev/sensor"]
    env_file: app.env
    environment:
      OVERRIDDEN: environment
      DOTENV: ${DOTENV}-${UNSET_IN_TEST:-default}
      EMPTY: ""
      FROM_IMAGE:
      TEXT: "a $$b \"c\"\n{{ d }}"
      NUMBER: 1.10
      TEMPLATE: "{{.Task.Slot}}"
  numeric:
    image: $REGISTRY/settings:1
    user: "1234"
  lowercase:
    image: $REGISTRY/lowercase:1
  cleared:
    image: $REGISTRY/settings:1
    entrypoint: []
    command: serve 'two words' ""
    user: app:video
