services:
  app:
    image: registry.test/unprivileged
    security_opt: ["no-new-privileges:true"]
    command: [status NoNewPrivs CapEff]
