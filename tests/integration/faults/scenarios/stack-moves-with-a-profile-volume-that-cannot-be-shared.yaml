about: A profile gives two running containers with different ID maps one volume. Their move fails, and says that one of them stays stopped.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi1, 2], through: m1}
- - {event: request, kind: stop, choices: ['#2', true], through: m1}
- - {event: request, kind: change_id_map, choices: ['#2', security.privileged], through: m1}
- - {event: request, kind: start, choices: ['#2'], through: m1}
- - {event: request, kind: toggle_profile, choices: ['#2'], through: m1}
- - {event: request, kind: toggle_profile, choices: ['#1'], through: m1}
- - {event: request, kind: attach_through_profile, choices: ['#1', true, wv1, 3], through: m1}
- - {event: request, kind: join_stack, choices: ['#1', wk0], through: m1}
- - {event: request, kind: move_stack, choices: ['#1', m2], through: m1}
