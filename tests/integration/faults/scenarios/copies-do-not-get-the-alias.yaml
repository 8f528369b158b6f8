about: An instance with an alias is copied in each way. The alias leads to no copy, even after the original is deleted.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: give_alias, choices: ['#1', false, 2], through: m1}
- - {event: request, kind: back_up, choices: [true, '#1', 3], through: m1}
- - {event: request, kind: stop, choices: ['#1', true], through: m1}
- - {event: request, kind: delete, choices: [true, '#1'], through: m1}
- - {event: request, kind: restore_copy, choices: ['backup #3', true, wi1, 4, m2, 5], through: m1}
- - {event: request, kind: restore_stack, choices: ['backup #3', 6, true, m3], through: m1}
- - {event: request, kind: restore_stack, choices: ['backup #3', 7, false, m2], through: m1}
- - {event: request, kind: copy, choices: ['#-70', m1, true, wi3, 8, ''], through: m1}
- - {event: request, kind: undelete, choices: ['#1', true, true, wi2], through: m1}
