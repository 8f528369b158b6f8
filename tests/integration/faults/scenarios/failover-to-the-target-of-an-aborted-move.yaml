about: A forced failover makes a move fail. A failover to the move's target is requested before that member has cleaned
  up. The failover completes, although it holds the lock that the cleanup needs.
timing: 46015
steps:
- - {event: request, kind: launch, at: 0.072, choices: [false, true, m1, false, true, true, wi7, 24], through: m3}
- - {event: request, kind: protect, at: 0.3, choices: ['#24'], through: m3}
- - {event: request, kind: replicate, at: 0.3, choices: ['#24'], through: m2}
- - {event: request, kind: move, choices: ['#24', m2, false], through: m1}
  - {event: request, kind: force_failover, at: 'in a passing phase: move instance', choices: ['#24'], through: m3}
- - {event: request, kind: fail_over, choices: ['#24'], through: m2}
