# The image "unprivileged" has STOPSIGNAL SIGQUIT.
x-stop: true
services:
  default: {image: registry.test/probe, command: ["true"]}
  image: {image: registry.test/unprivileged, command: ["true"]}
  chosen: {image: registry.test/unprivileged, stop_signal: SIGUSR1, init: true, command: ["true"]}
  deaf: {image: registry.test/probe, stop_grace_period: 1s, command: ["trap '' TERM"]}
