about: A host's shutdown has stopped an instance, and still hands another over. If the first one is moved then, it must run on its target.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi1, 2], through: m1}
- - {event: request, kind: protect, choices: ['#2'], through: m1}
- - {event: fault, kind: shutdown, at: 6, member: m1, seconds: 1.0}
  - {event: request, kind: move, at: 'in a passing phase: fail over', choices: ['#1', m3, false], through: m2}
