about: A storage call fails when a backup deletes its temporary copy. The deletion is retried.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: back_up, choices: [true, '#1', 2], through: m1}
  - {event: fault, kind: storage_error, at: 'before storage call: Dir.delete_volumes', member: here, seconds: 1}
