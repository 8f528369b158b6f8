about: The quota of a restored instance cannot be applied at the first attempt. The restore is complete, so the
  instance is started again.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: snapshot, choices: [true, '#1', 2, false], through: m1}
- - {event: request, kind: restore_snapshot, choices: [true, '#1', s2], through: m1}
  - {event: fault, kind: storage_error, at: 'before commit: restore snapshot', member: m1, seconds: 1}
