x-common: &common
  working_dir: /srv
services:
  app:
    <<: *common
    extends: {file: base/common.yaml, service: base}
    environment: {MAIN: main, OVERRIDDEN: main}
    command: [variables BASE MAIN OVERRIDDEN; contents /note; see directory pwd]
