services:
  web:
    extends: {file: common/app.yaml, service: app}
    environment: {ROLE: web}
    ports: [80]
    volumes: ["./own:/data"]
  worker:
    extends: web
    command: work
    ports: !override [81]
    user: !reset null
  db: {image: db}
