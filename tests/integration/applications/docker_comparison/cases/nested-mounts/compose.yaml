services:
  file:
    image: registry.test/unprivileged
    volumes: ["outer:/data", "./app.conf:/data/app.conf:ro"]
    command: [owners /data; listings /data; writable /data /data/app.conf; contents /data/app.conf /data/seed]
  volume:
    image: registry.test/unprivileged
    volumes: ["inner:/data/deep/inner", "second:/data"]
    tmpfs: [/data/cache]
    command: [owners /data /data/deep; listings /data; writable /data /data/cache]
volumes: {outer: , inner: , second: }
