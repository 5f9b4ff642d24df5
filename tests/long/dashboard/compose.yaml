# The stack that cluster.test.js looks at. Nothing that contains "hunter2" may reach the browser.
services:
  web:
    image: shop/web:1
    init: true
    ports: ["8080:80"]
    deploy: { replicas: 4, labels: { auth: hunter2 } }
  api:
    image: shop/api:1
    init: true
    labels: { auth: hunter2 }
    deploy: { replicas: 2 }
  db:
    image: shop/db:1
    init: true
    environment: { PASSWORD: hunter2 }
    secrets: [hunter2]
secrets:
  hunter2: { external: true }
