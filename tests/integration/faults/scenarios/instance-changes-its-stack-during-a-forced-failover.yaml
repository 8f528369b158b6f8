about: An instance joins another stack while its own is being stopped for a failover. The rest must not fail over although the command fails.
timing: 6
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi1, 2], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi2, 3], through: m1}
- - {event: request, kind: join_stack, choices: ['#1', wk0], through: m1}
- - {event: request, kind: join_stack, choices: ['#2', wk0], through: m1}
- - {event: request, kind: join_stack, choices: ['#3', wk1], through: m1}
- - {event: request, kind: protect_stack, choices: ['#1', true, true], through: m1}
- - {event: request, kind: protect_stack, choices: ['#3', true, true], through: m1}
- - {event: request, kind: force_failover, at: 6, choices: ['#2'], through: m1}
  - {event: request, kind: join_stack, at: 'before commit: instance wi', choices: ['#2', wk1], through: m1}
