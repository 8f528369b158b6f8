about: A volume's owners are shifted on one member, and again on another. The volume returns to the first member, which
  loses power. The first shift is not repeated, so the files keep their owners.
timing: 46003
steps:
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi5, 1], through: m2}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, false, wv4, 2, false], through: m3}
- - {event: request, kind: write, choices: ['#1', d0, 3], through: m1}
- - {event: request, kind: stop, choices: ['#1', false], through: m2}
- - {event: request, kind: change_id_map, choices: ['#1', security.idmap.isolated], through: m3}
- - {event: request, kind: move, at: 1.5, choices: ['#1', m3, false], through: m1}
- - {event: request, kind: start, at: 6, choices: ['#1'], through: m3}
- - {event: request, kind: move, choices: ['#1', m2, false], through: m2}
- - {event: fault, kind: power_cut, at: 0.3, member: m2, seconds: 13.49}
- - {event: request, kind: write, at: 0.3, choices: ['#1', d0, false, 60], through: m3}
