about: A volume's rename waits for another rename. It then fails, because no volume has the requested name any more.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m3, false, true, wi0, 1], through: m1}
- - {event: request, kind: create_volume, choices: ['#1', true, false, false, true, wv0, 2], through: m1}
- - {event: request, kind: move_volume, choices: [name, '#2', m2, wv1], through: m3}
  - {event: request, kind: move_volume, at: 'after commit: rename volume wv0', choices: [name, '#2', m2, wv2], through: m3}
