services:
  app:
    image: registry.test/unprivileged
    volumes: ["filled:/data", "new:/new", "bare:/srv:nocopy", "fixed:/www:ro"]
    command:
      - |
        owners /data /data/seed /new /srv /www
        listings /data /new /srv /www
        writable /data /new /srv /www
volumes: {filled: , new: , bare: , fixed: }
