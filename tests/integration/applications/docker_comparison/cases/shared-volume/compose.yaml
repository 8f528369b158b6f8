services:
  writer:
    image: registry.test/probe
    volumes: ["shared:/shared"]
    command: [mkdir /shared/part; echo written > /shared/part/file; chown 33:999 /shared/part/file; exit]
  reader:
    image: registry.test/probe
    depends_on: {writer: {condition: service_completed_successfully}}
    volumes: ["shared:/all:ro", {type: volume, source: shared, target: /part, volume: {subpath: part}}]
    command: [contents /all/part/file /part/file; owners /part/file; writable /all /part]
volumes: {shared: }
