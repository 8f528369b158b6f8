x-probe: &probe
  image: registry.test/probe
  command: [see id id; variables HOME]
services:
  name: {<<: *probe, user: app}
  pair: {<<: *probe, user: "app:www-data"}
  unknown: {<<: *probe, user: "4242"}
  root: {<<: *probe, image: registry.test/unprivileged, user: root}
