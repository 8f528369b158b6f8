about: A shared volume is detached from its oldest user. The standby must keep the volume's replica.
timing: 6142
steps:
- - {event: request, kind: launch, choices: [false, true, m3, false, true, wi7, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m2}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv5, 2, false], through: m3}
- - {event: request, kind: write, choices: ['#1', '', 3], through: m3}
- - {event: request, kind: write, choices: ['#1', d0, 4], through: m3}
- - {event: request, kind: join_group, choices: ['#2', false, true, wi1, 5], through: m3}
- - {event: request, kind: detach, at: 1.5, choices: [true, '#1', d0], through: m2}
