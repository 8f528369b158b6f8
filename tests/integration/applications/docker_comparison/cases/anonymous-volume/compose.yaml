# The image has VOLUME /data and VOLUME /missing.
services:
  app:
    image: registry.test/volumes
    volumes: [/srv]
    command:
      - |
        owners /data /missing /srv
        listings /data /missing /srv
        for path in /data /missing /srv; do can "$$path is mounted" grep " $$path " /proc/mounts; done
