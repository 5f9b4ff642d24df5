name: ignored
include: [../shared/log.yaml]
services:
  db:
    image: "db:$INNER-$OUTER"
    user: db
    environment: [INNER]
    volumes: ["./init:/init", "data:/data"]
    secrets: [password]
volumes:
  data:
secrets:
  password: {file: ./password.txt}
