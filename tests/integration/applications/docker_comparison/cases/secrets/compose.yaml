services:
  app:
    image: registry.test/unprivileged
    secrets: [password, {source: password, target: renamed, uid: "33", mode: 0440}]
    configs: [settings, {source: settings, target: /etc/app.conf}]
    command:
      - |
        contents /run/secrets/password /settings /etc/app.conf
        owners /run/secrets/password /run/secrets/renamed /settings
        writable /run/secrets/password
secrets:
  password: {file: ./password}
configs:
  settings: {file: ./app.conf}
