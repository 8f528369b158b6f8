about: A copy on another member is refreshed from a common snapshot, and its host loses power halfway. The copy is then
  either the previous one or the new one, and the next refresh makes it equal to its source.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m3, false, false, wi0, 1], through: m3}
- - {event: request, kind: snapshot, choices: [true, '#1', 2, false], through: m1}
- - {event: request, kind: copy, choices: ['#1', m1, false, wi3, 4, ''], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 5], through: m2}
- - {event: request, kind: snapshot, choices: [true, '#1', 6, false], through: m1}
- - {event: request, kind: write, choices: ['#1', '', 7], through: m2}
- - {event: request, kind: refresh, choices: ['#4', '#1', 8], through: m2}
  - {event: fault, kind: power_cut, at: 'before storage call: Btrfs.copy_volume', count: 4, member: m1, seconds: 2}
- - {event: request, kind: write, choices: ['#1', '', 9], through: m2}
- - {event: request, kind: refresh, choices: ['#4', '#1', 10], through: m2}
