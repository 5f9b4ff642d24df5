services:
  app:
    # Both sides build with one engine, so each has its own tag.
    image: $REGISTRY/built:$SIDE
    build:
      context: source
      dockerfile: Appfile
      target: app
      network: none
      args: {BASE: $IMAGE, WORD: a b}
