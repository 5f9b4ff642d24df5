services:
  web:
    image: $IMAGE
    depends_on: [db]
  db:
    image: $IMAGE
  debug:
    image: $IMAGE
    profiles: [debug]
  job:
    image: $IMAGE
    profiles: [manual]
    restart: "no"
    command: sh -c 'echo job output; sleep 1; exit ${CODE:-0}'
  typo:
    image: $IMAGE
    profiles: [manual]
    command: absent
  stubborn:
    image: $IMAGE
    profiles: [manual]
    stop_grace_period: 1h
    environment: {IGNORE_TERM: "1"}
