services:
  db:
    image: registry.test/unprivileged
    working_dir: /srv
    environment: {NAME: value}
    healthcheck: {test: 'echo "$$(id) $$PWD $$NAME $$HOME" > /tmp/new && mv /tmp/new /tmp/check', interval: 1s}
    command: [see "the check runs as" eventually cat /tmp/check]
