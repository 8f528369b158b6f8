services:
  db:
    image: registry.test/probe
    container_name: names_database
    hostname: store
    networks: {default: {aliases: [postgres, db.example.com]}}
    command: [serve db]
    healthcheck: &healthy {test: wget -qO- localhost, interval: 1s, retries: 120}
  my_cache: {image: registry.test/probe, command: [serve cache], healthcheck: *healthy}
  app:
    image: registry.test/probe
    links: ["db:linked"]
    depends_on: {db: {condition: service_healthy}, my_cache: {condition: service_healthy}}
    command:
      - |
        serve app
        names db DB names_database store postgres db.example.com linked my_cache app localhost
        names names-my_cache-1 db.names_default host.docker.internal
