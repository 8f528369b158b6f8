about: An instance moves, and its new member is lost and removed by force. The old member must keep its cached replica.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 2], through: m1}
- - {event: request, kind: move, choices: ['#1', m2, false], through: m1}
- - {event: request, kind: replace_member, at: 2, choices: [true, '#1', m3, false], through: m1}
