# The application of tests/long/stack/run.sh. Docker's client can deploy this file too.
version: "3.8"
services:
  nginx:
    image: ${REGISTRY}/nginx:1
    restart: unless-stopped
    ports: ["80:80"]
    configs:
      - source: site
        target: /etc/nginx/nginx.conf
    tmpfs: /var/lib/nginx
    depends_on: [app]
  app:
    image: ${REGISTRY}/app:1
    secrets: [db_password]
    depends_on: [db, redis]
    deploy:
      replicas: 3
  redis:
    image: ${REGISTRY}/redis:1
    container_name: cache
    restart: always
    command: redis-server --protected-mode no --dir /data --appendonly yes --appendfsync always
    volumes: ["./redis-data:/data"]
  db:
    image: ${REGISTRY}/postgres:1
    restart: always
    shm_size: 128m
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: ["pgdata:/data"]
    healthcheck:
      test: pg_isready -h 127.0.0.1 -d postgres
      interval: 1s
      retries: 60
volumes:
  pgdata:
secrets:
  db_password:
    file: ./db_password.txt
configs:
  site:
    file: ./nginx.conf
