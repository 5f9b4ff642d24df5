include:
  - db/compose.yaml
  - path: [shared/cache.yaml, shared/cache.large.yaml]
    project_directory: db
    env_file: shared/cache.env
services:
  web: {image: "web:${INNER:-unset}", depends_on: [db, cache]}
  db: {user: overridden}
  replica: {extends: db}
