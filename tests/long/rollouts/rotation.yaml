# The override file that changes the database's password, as "Values for one site" in the site guide says.
secrets:
  db_password_2: {environment: DB_PASSWORD_2}
services:
  rotate:
    image: postgres:local
    pull_policy: never
    restart: "no"
    secrets: [db_password, db_password_2]
    depends_on: {db: {condition: service_healthy}}
    command:
      - sh
      - -c
      - |
        new=$$(cat /run/secrets/db_password_2)
        for secret in db_password db_password_2; do
          echo "ALTER ROLE postgres PASSWORD :'new'" |
            PGPASSWORD=$$(cat /run/secrets/$$secret) psql -h db -U postgres -Xw -v ON_ERROR_STOP=1 -v "new=$$new" && exit
        done
        exit 1
  app:
    secrets: !override [{source: db_password_2, target: db_password}]
    depends_on: {rotate: {condition: service_completed_successfully}}
