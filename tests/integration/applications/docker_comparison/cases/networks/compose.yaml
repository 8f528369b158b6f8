services:
  db:
    image: registry.test/probe
    networks: [back]
    command: [serve db; can "has a default route" sh -c 'ip route | grep ^default']
    healthcheck: &healthy {test: wget -qO- localhost, interval: 1s, retries: 120}
  proxy:
    image: registry.test/probe
    networks: [front]
    depends_on: {db: {condition: service_healthy}}
    command: [serve proxy; names db]
    healthcheck: *healthy
  app:
    image: registry.test/probe
    networks: [front, back]
    depends_on: {proxy: {condition: service_healthy}}
    command:
      - |
        names db proxy
        can "has a default route" sh -c 'ip route | grep ^default'
        for name in db proxy; do can "127.0.0.11 knows $$name" nslookup -type=a $$name. 127.0.0.11; done
networks: {front: , back: {internal: true}}
