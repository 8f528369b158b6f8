about: A storage call fails while a snapshot expires. The deletion is retried.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: snapshot, choices: [true, '#1', 2, true], through: m1}
  - {event: fault, kind: storage_error, at: 'end', member: m1, seconds: 5}
