about: The oldest user of a shared volume is deleted. The standby must keep the volume's replica.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv0, 2, false], through: m1}
- - {event: request, kind: write, choices: ['#1', 'd0', 3], through: m1}
- - {event: request, kind: join_group, choices: ['#2', false, true, wi1, 4], through: m1}
- - {event: request, kind: write, at: 6, choices: ['#4', '', 5], through: m1}
- - {event: request, kind: leave_group, choices: ['#1', false], through: m1}
