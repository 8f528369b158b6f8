about: A storage call fails while a running instance is restored to a snapshot. Its files are unchanged, so it is
  started again.
timing: 6070
steps:
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi2, 1], through: m3}
- - {event: request, kind: snapshot, choices: [true, '#1', 3, false], through: m1}
- - {event: fault, kind: storage_error, at: 6, member: m2, seconds: 0.17}
  - {event: request, kind: restore_snapshot, choices: [true, '#1', s3], through: m2}
