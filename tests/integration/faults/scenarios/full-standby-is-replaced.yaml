about: The pool of either other member is full for a while. Rule 5 sees that the instance gets a standby with room.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m2}
- - {event: fault, kind: full_pool, at: 6, member: m2, seconds: 35}
- - {event: fault, kind: full_pool, at: 0, member: m3, seconds: 35}
- - {event: fault, kind: full_pool, at: 0, member: m1, seconds: 15}
