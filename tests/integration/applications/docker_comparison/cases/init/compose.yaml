services:
  asked: {image: registry.test/probe, init: true, command: [can "is process 1" test $$$$ = 1]}
  own: {image: registry.test/probe, entrypoint: /usr/bin/init, command: [can "is process 1" test $$$$ = 1]}
