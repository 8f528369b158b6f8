about: A request to join a stack waits for a hung daemon. The instance fails over to the member of that stack, so the request succeeds.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi1, 2], through: m2}
- - {event: request, kind: join_stack, choices: ['#2', wk1], through: m2}
- - {event: request, kind: protect_stack, choices: ['#2', true, true], through: m2}
- - {event: fault, kind: hang, at: 6, member: m1, seconds: 16.0}
  - {event: request, kind: join_stack, at: 1, choices: ['#1', wk1], through: m1}
