about: A start shifts the owners of a volume's files, and loses its quorum before it can record that. The member
  completes the shift when the quorum has returned, so the volume is replicated although the instance stays stopped.
timing: 47202
steps:
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi5, 1], through: m2}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, false, wv4, 2, false], through: m3}
- - {event: request, kind: write, choices: ['#1', d0, 3], through: m1}
- - {event: request, kind: stop, choices: ['#1', false], through: m2}
- - {event: request, kind: change_id_map, choices: ['#1', security.idmap.isolated], through: m3}
- - {event: request, kind: start, choices: ['#1'], through: m2}
  - {event: fault, kind: partition, at: 'before commit: shift file ownership', member: here, seconds: 5.5}
