about: A client stops an instance for which the shutdown of its host is waiting. The instance must stay stopped after the boot.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: fault, kind: shutdown, member: m1, seconds: 0.8}
  - {event: request, kind: stop, at: 0.05, choices: ['#1', true], through: m1}
