about: The deletion of a volume's snapshot waits for the volume's move. It then fails, because the snapshot has moved.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m3, false, true, wi0, 1], through: m1}
- - {event: request, kind: create_volume, choices: ['#1', true, false, false, true, wv0, 2], through: m1}
- - {event: request, kind: snapshot, choices: [false, '#2', 3, false], through: m1}
- - {event: request, kind: move_volume, choices: [member, false, '#2', m2], through: m1}
  - {event: request, kind: delete_snapshot, at: 'in a passing phase: begin snapshots', choices: [false, '#2', s3], through: m3}
  - {event: fault, kind: broken_link, at: 'before commit: create volume', member: m3, seconds: 0.2}
