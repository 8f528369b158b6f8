about: The power fails just after a restore. The files that the restore has replaced do not come back.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, false, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: snapshot, choices: [true, '#1', 2, false], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 3], through: m1}
- - {event: request, kind: stop, choices: ['#1', true], through: m1}
- - {event: request, kind: restore_snapshot, choices: [true, '#1', s2], through: m1}
  - {event: fault, kind: power_cut, at: 'end', member: m1, seconds: 0.5}
