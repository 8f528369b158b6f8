about: An instance is to move to a member where its disk's name belongs to a block volume. The move is refused, and the
  instance keeps running.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv0, 2, false], through: m1}
- - {event: request, kind: join_group, choices: ['#2', false, true, wi1, 3], through: m1}
- - {event: request, kind: create_volume, choices: ['#1', false, m2, true, true, false, wv0, 4], through: m1}
- - {event: request, kind: move, choices: ['#1', m2, false], through: m1}
