services:
  app:
    image: registry.test/probe
    env_file: [first.env, second.env, {path: missing.env, required: false}]
    environment: {OVERRIDDEN: by environment}
    command: [variables PLAIN DERIVED SINGLE DOUBLE COMMENTED LATER OVERRIDDEN INHERITED]
