about: The source of a move is lost for good right after the commit. The target must start the protected instance by itself.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, at: 6, kind: move, choices: ['#1', m2, false], through: m1}
  - {event: request, kind: replace_member, at: 'after commit: move instance', choices: [false, m1, m3, false], through: m3}
