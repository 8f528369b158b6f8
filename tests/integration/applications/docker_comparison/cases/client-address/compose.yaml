# The host is 10.96.0.1, and the client 10.96.0.2.
x-fetch: ["8001/cgi-bin/client", "8002/cgi-bin/client", "8003/"]
services:
  web:
    image: registry.test/probe
    ports: ["8001:80", "10.96.0.1:8002:80", "127.0.0.1:8003:80"]
    command: [serve web]
