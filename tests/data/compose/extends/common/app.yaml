services:
  app:
    extends: {file: ../base.yaml, service: base}
    build: .
    command: serve
    env_file: app.env
    volumes: ["./data:/data", "./static:/static", "../up:/up", "/absolute:/absolute"]
    depends_on: [db]
  unused: {image: unused}
