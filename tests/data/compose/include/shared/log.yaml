services:
  log: {image: "log:$INNER", volumes: ["./logs:/logs"]}
