services:
  limited:
    image: registry.test/probe
    deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}
    command: [count_starts; exit 3]
  any:
    image: registry.test/probe
    deploy: {restart_policy: {condition: any}}
    command: ["count_starts; [ $$starts = 2 ] || exit 0"]
  none:
    image: registry.test/probe
    restart: always
    deploy: {restart_policy: {condition: none}}
    command: [count_starts; exit 3]
