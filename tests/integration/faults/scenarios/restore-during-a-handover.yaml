about: A failover is requested while a running instance is restored to a snapshot. The restore succeeds, and the new
  member starts the instance with the restored files.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi2, 1], through: m3}
- - {event: request, kind: protect, choices: ['#1'], through: m3}
- - {event: request, kind: snapshot, choices: [true, '#1', 3, false], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 9], through: m2}
- - {event: request, kind: replicate, choices: ['#1'], through: m2}
- - {event: request, kind: restore_snapshot, choices: [true, '#1', s3], through: m2}
  - {event: request, kind: fail_over, at: 'before commit: restore snapshot', choices: ['#1'], through: m3}
