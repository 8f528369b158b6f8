about: A storage call fails while a move to another pool and member is undone. The unused copy must be deleted later.
timing: 7018
steps:
- - {event: request, kind: launch, choices: [true, true, m1, false, true, wi3, 6], through: m3}
- - {event: request, kind: stop, at: 1.5, choices: ['#6', false], through: m3}
- - {event: request, kind: move_combined, at: 0.3, choices: ['#6', true, true, true, m3], through: m1}
  - {event: fault, kind: power_cut, at: 'before storage call: Dir.create_volume', member: m3, seconds: 0.42}
  - {event: fault, kind: storage_error, at: 'after commit: move instance', count: 2, member: here, seconds: 4.97}
