about: A member reads two requests to move one instance. One moves it, and the other fails.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: fault, kind: stall, member: m1, seconds: 0.1}
  - {event: request, kind: move, choices: ['#1', m2, false], through: m1}
  - {event: request, kind: move, choices: ['#1', m3, false], through: m1}
