services:
  app:
    image: $REGISTRY/$MOVING
    pull_policy: ${POLICY:-missing}
  absent:
    image: $REGISTRY/absent:1
    profiles: [absent]
