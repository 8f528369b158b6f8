services:
  app:
    image: registry.test/probe
    volumes: ["./state:/var/lib/app/state", "./app.conf:/www/index.html:ro"]
    command:
      - |
        owners /var/lib/app /var/lib/app/state /www/index.html
        contents /var/lib/app/state /www/index.html
        writable /var/lib/app/state /www/index.html
