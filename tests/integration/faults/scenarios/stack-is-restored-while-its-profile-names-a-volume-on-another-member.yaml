about: A profile has given a running service a volume on another member. A restore of the stack reports that this service does not start.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: toggle_profile, choices: ['#1'], through: m1}
- - {event: request, kind: join_stack, choices: ['#1', wk0], through: m1}
- - {event: request, kind: back_up, choices: [true, '#1', 2], through: m1}
- - {event: request, kind: launch, choices: [false, true, m2, false, true, wi1, 3], through: m1}
- - {event: request, kind: attach_through_profile, choices: ['#3', true, wv0, 4], through: m1}
- - {event: request, kind: restore_stack, choices: ['backup #2', 5, false, m1], through: m1}
