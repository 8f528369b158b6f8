services:
  base:
    image: registry.test/probe
    environment: {BASE: base, MAIN: base}
    volumes: ["./note:/note:ro"]
