about: A forced stop arrives while a handover shuts the instance down. It is refused, or holds on the new member.
timing: 1
steps:
- - {event: request, kind: launch, choices: [true, true, m2, false, false, wi3, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m3}
- - {event: request, kind: replicate, choices: ['#1'], through: m2}
- - {event: request, kind: fail_over, choices: ['#1'], through: m2}
  - {event: request, kind: stop, at: 'after commit: release instance', choices: ['#1', true], through: m2}
