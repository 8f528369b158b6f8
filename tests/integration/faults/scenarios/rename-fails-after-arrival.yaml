about: The target of a move cannot turn the replica into the parent of the next transfer. That replica must not stay behind.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: move, choices: ['#1', m2, false], through: m1}
  - {event: fault, kind: storage_error, at: 'before storage call: BtrfsReplicas.rename', member: m2, seconds: 1}
