services:
  app:
    image: registry.test/probe
    configs: [plain, {source: plain, target: /etc/app/owned, uid: "33", gid: "999", mode: 0440}]
    command: [contents /plain /etc/app/owned; owners /plain /etc/app/owned; writable /plain]
configs:
  plain:
    content: |
      port=${PORT}
      literal=$$PORT
