services:
  cache: {image: "cache:$SIZE", volumes: ["./cache:/cache"]}
