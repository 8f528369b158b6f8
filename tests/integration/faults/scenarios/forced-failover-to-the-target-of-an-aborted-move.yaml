about: A failover aborts a move, and two forced failovers to the move's target follow at once. They must not wait for the cleanup there.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch_in_stack, choices: [true, '#1', true, wi1, 2], through: m2}
- - {event: request, kind: protect_stack, choices: ['#1', true, true], through: m1}
- - {event: request, kind: move_stack, at: 6, choices: ['#1', m2], through: m3}
  - {event: request, kind: force_failover, at: 'in a passing phase: move instance', choices: ['#1'], through: m3}
- - {event: request, kind: force_failover, choices: ['#1'], through: m2}
  - {event: request, kind: force_failover, at: 100, choices: ['#1'], through: m1}
