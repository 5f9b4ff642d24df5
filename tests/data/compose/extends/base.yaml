services:
  base:
    image: app
    user: app
    environment: [ROLE=base, LEVEL=1]
    volumes: ["../base:/base"]
