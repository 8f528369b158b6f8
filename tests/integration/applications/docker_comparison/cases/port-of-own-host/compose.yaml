services:
  web:
    image: registry.test/probe
    ports: ["8011:80", "127.0.0.1:8012:80"]
    command: [serve web; see "itself" eventually get 10.96.0.1:8011]
    healthcheck: {test: wget -qO- localhost, interval: 1s, retries: 120}
  stranger:
    image: registry.test/probe
    networks: [other]
    depends_on: {web: {condition: service_healthy}}
    command: [see "published port" eventually get 10.96.0.1:8011; see "loopback port" get 10.96.0.1:8012]
networks: {other: }
