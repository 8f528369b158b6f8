about: A storage call fails while an instance goes into the trash. The deletion is retried.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: stop, choices: ['#1', true], through: m1}
- - {event: fault, kind: storage_error, member: m1, seconds: 1}
  - {event: request, kind: delete, choices: [true, '#1'], through: m1}
