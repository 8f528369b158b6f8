about: A volume is detached, and then its host fails. The standby must keep its replica until that host is back.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv0, 2, false], through: m1}
- - {event: request, kind: write, choices: ['#1', 'd0', 3], through: m1}
- - {event: request, kind: detach, at: 6, choices: [true, '#1', d0], through: m1}
  - {event: fault, kind: power_cut, at: 'after commit', member: m1, seconds: 16}
