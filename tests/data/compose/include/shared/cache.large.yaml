services:
  cache: {mem_limit: 1g}
