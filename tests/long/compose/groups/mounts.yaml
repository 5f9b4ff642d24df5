services:
  app:
    image: $IMAGE
    tmpfs: [/scratch, "/sized:size=1m,mode=700,uid=1000,exec"]
    volumes:
      - shared:/seed
      - ./files:/files
      - ./files:/readonly:ro
      - ./missing:/missing
      - ./app.conf:/etc/app.conf
    secrets: [password, {source: token, target: /etc/token, uid: "1000", gid: "29", mode: 0440}]
    configs: [inline, {source: script, target: /bin/script}]
  reader:
    image: $IMAGE
    depends_on: [app]
    volumes:
      - shared:/shared:ro
      - {type: volume, source: empty, target: /seed, volume: {nocopy: true}}
volumes: {shared: {}, empty: {}}
secrets:
  password: {file: password}
  token: {environment: TOKEN}
configs:
  script: {file: script}
  inline: {content: "project=${COMPOSE_PROJECT_NAME}"}
