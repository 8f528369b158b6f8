about: A volume's snapshot is requested while the volume moves to another member. The snapshot moves along, or is refused.
timing: 6046
steps:
- - {event: request, kind: launch, choices: [false, false, m1, false, true, wi4, 1], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 2], through: m3}
- - {event: request, kind: create_volume, at: 0.3, choices: ['#1', false, m3, false, true, true, wv2, 15], through: m3}
- - {event: request, kind: move_volume, at: 1.5, choices: [member, false, '#15', m2], through: m3}
  - {event: request, kind: snapshot, at: 'before commit: create volume wv2', choices: [false, '#15', 18, false], through: m1}
