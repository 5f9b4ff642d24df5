# Each key that has a short syntax or a coerced value, in a legacy file.
version: "2.4"
name: Shop.Front
x-limits: &limits
  mem_limit: 1.5g
  user: app
x-log: &log
  user: ignored
  logging: {driver: json-file, options: {max-file: 3}}
services:
  web:
    <<: [*limits, *log]
    x-note: removed
    image: "web:${TAG:-1}"
    build: {args: [UNSET, TAG, B=1], secrets: [key]}
    command: sh -c "echo $$HOME 'x' \"y\"" a\ b ''
    entrypoint: ""
    environment: {UNSET: , TAG: , PROJECT: $COMPOSE_PROJECT_NAME, FLAG: yes, OWN: 1}
    env_file: [web.env, {path: absent.env, required: false}]
    labels: [a, b=1=2]
    sysctls: [net.core.somaxconn=1024]
    extra_hosts: ["z:192.0.2.1", "b=[::1]", "c:::1"]
    ports: [
      80, 22:22, "8000-8001:80-81/udp", "9000-9005:90", "[::1]:1:2", "127.0.0.1::5", "80",
      {target: "7", published: 8, mode: host},
    ]
    expose: [1, 2-3/udp]
    volumes:
      - /anonymous
      - ./site/:/site/:ro,z
      - data:/data:nocopy
      - ~/x:/home:rw,cached
      - ..:/parent:rshared
      - {type: bind, source: ./long, target: /long}
      - {type: bind, source: long, target: /strict, bind: {create_host_path: false}}
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1m, mode: 01777}}
    secrets: [key, {source: token, target: relative, mode: 0440, uid: "1"}]
    configs: [inline, {source: inline, target: /copy, mode: 292}]
    devices: [/dev/a, "/dev/b:/dev/c:r"]
    ulimits: {nproc: 5, nofile: {soft: 1, hard: 2}}
    healthcheck: {test: curl localhost, interval: 90s, timeout: 1d, retries: 0, disable: false}
    stop_grace_period: 1m
    cpus: "0.5"
    memswap_limit: -1
    privileged: false
    init: false
    tty: yes
    restart: no
    dns: 192.0.2.53
    tmpfs: /run
    cap_add: []
    links: [db:database]
    volumes_from: [cache:ro]
    gpus: all
    pull_policy: if_not_present
    deploy: {replicas: 0, update_config: {parallelism: 0, max_failure_ratio: 0.1}}
    networks: {front: {aliases: [www]}, back: }
  db:
    image: db
    command: "run
    --quoted"
    depends_on: {debug: {condition: service_started, required: false}}
  cache: {image: cache, network_mode: "service:db"}
  debug: {image: debug, profiles: [debug], networks: [debugging]}
networks:
  front: {external: {name: proxy}}
  back: {enable_ipv6: false, driver_opts: {mtu: 1400}}
  debugging:
volumes:
  data: {external: true}
secrets:
  key: {file: ./key.pem}
  token: {environment: TAG}
configs:
  inline: {content: "price: $$5"}
