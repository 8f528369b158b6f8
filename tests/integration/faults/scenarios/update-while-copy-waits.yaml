about: An update replaces the files of an instance after the request for its copy. The copy must not get the old configuration with them.
timing: 26079
steps:
- - {event: request, kind: launch, choices: [true, true, m2, true, true, wi4, 1], through: m2}
- - {event: request, kind: write, choices: ['#1', '', 3], through: m3}
- - {event: request, kind: copy, choices: ['#1', m3, true, wi1, 4, ''], through: m2}
- - {event: request, kind: copy, at: 0.3, choices: ['#4', m3, true, wi0, 6, ''], through: m3}
  - {event: request, kind: update_image, at: 'before commit: create instance p2_wi0', choices: ['#4', two, true, 7], through: m3}
