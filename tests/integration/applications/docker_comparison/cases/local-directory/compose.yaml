services:
  app:
    image: registry.test/unprivileged
    volumes: ["./site:/www", "./conf:/etc/app:ro", "./absent:/data"]
    command:
      - |
        owners /www /www/page /etc/app /etc/app/app.conf /data
        listings /www /etc/app /data
        writable /www /etc/app /data
