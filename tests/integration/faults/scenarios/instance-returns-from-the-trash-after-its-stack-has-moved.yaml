about: An instance is deleted, and its stack moves away. The instance comes back from the trash on the old member, outside the stack.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch_in_stack, choices: [true, '#1', true, wi1, 2], through: m2}
- - {event: request, kind: stop, choices: ['#2', true], through: m1}
- - {event: request, kind: delete, choices: [true, '#2'], through: m1}
- - {event: request, kind: move_stack, choices: ['#1', m3], through: m1}
- - {event: request, kind: undelete, choices: ['#2', false], through: m1}
