about: A host fails while it restores a snapshot of a protected instance. The instance fails over, and is started.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: snapshot, choices: [true, '#1', 2, false], through: m1}
- - {event: request, kind: restore_snapshot, at: 6, choices: [true, '#1', s2], through: m1}
  - {event: fault, kind: power_cut, at: 'before storage call: Dir.restore_volume', member: m1, seconds: 16}
