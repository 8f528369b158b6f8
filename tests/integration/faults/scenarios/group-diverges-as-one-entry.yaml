about: Two instances that share a volume fail over without their last write. One request opens the diverged data of both.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv0, 2, false], through: m1}
- - {event: request, kind: join_group, choices: ['#2', false, true, wi1, 3], through: m1}
- - {event: request, kind: replicate, at: 6, choices: ['#1'], through: m2}
- - {event: request, kind: write, at: 1, choices: ['#3', 'd0', 4], through: m1}
  - {event: fault, kind: hang, at: end, member: m1, seconds: 16.0}
- - {event: request, kind: open_diverged, choices: [wi0], through: m2}
