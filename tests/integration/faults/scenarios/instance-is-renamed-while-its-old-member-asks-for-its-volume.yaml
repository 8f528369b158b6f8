about: An instance is renamed right after its failover. Its old member must not take the volume for missing, and keep a spare copy.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: stop, choices: ['#1', true], through: m1}
- - {event: request, kind: force_failover, at: 6, choices: ['#1'], through: m1}
  - {event: request, kind: rename, at: end, choices: ['#1', wi1], through: m1}
