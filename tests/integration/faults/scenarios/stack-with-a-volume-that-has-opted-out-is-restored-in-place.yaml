about: A stack is restored in place. One of its volumes has opted out of backups, so the restore has not locked it when it starts the stack.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv1, 2, false], through: m1}
- - {event: request, kind: create_and_attach, choices: [true, '#1', true, true, wv2, 3, false], through: m1}
- - {event: request, kind: schedule_backups, choices: [false, '#3', '@never'], through: m1}
- - {event: request, kind: back_up, choices: [true, '#1', 4], through: m1}
- - {event: request, kind: restore_stack, choices: ['backup #4', 5, false, m1], through: m1}
