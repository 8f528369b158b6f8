about: The source of a move is lost and removed by force. The target must keep the files that it has received.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, false, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 2], through: m1}
- - {event: request, kind: move, choices: ['#1', m2, false], through: m1}
  - {event: request, kind: replace_member, at: 'after commit: evacuate instance', choices: [true, '#1', m3, false], through: m1}
