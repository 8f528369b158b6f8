about: A pool is full while an update unpacks the new image. The old version is started again without a restore.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, true, true, wi0, 1], through: m1}
- - {event: request, kind: update_image, choices: ['#1', two, false, 2], through: m1}
  - {event: fault, kind: full_pool, at: 'before storage call: Dir.create_volume', member: m1, seconds: 1}
