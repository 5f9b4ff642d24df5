x-near: &near
  image: $REGISTRY/router:1
  cap_add: [NET_ADMIN]
  deploy: {placement: {constraints: [node.hostname == pi1]}}
x-far: &far
  image: $IMAGE
  deploy: {placement: {constraints: [node.hostname == pi2]}}
services:
  plain: *far
  one: {<<: *near, networks: [first]}
  one-port: {<<: *near, networks: [first], ports: ["8081:80"]}
  two: {<<: *near, networks: [first, second]}
  two-port: {<<: *near, networks: [first, second], ports: ["8082:80"]}
  internal: {<<: *near, networks: [closed]}
  internal-port: {<<: *near, networks: [closed], ports: ["8083:80"]}
  mixed: {<<: *near, networks: [closed, second]}
  mixed-port: {<<: *near, networks: [closed, second], ports: ["8084:80"]}
  # Each network has a peer on the same node and one on another.
  first-near: {<<: *near, networks: [first]}
  first-far: {<<: *far, networks: [first]}
  second-near: {<<: *near, networks: [second]}
  second-far: {<<: *far, networks: [second]}
  closed-near: {<<: *near, networks: [closed]}
  closed-far: {<<: *far, networks: [closed]}
networks:
  first: {ipam: {config: [{subnet: 10.71.0.0/24}]}}
  second: {ipam: {config: [{subnet: 10.72.0.0/22}]}}
  # This name sorts first, but the network must not get the default route.
  closed: {internal: true, ipam: {config: [{subnet: 10.73.0.0/26}]}}
