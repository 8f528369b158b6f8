about: A stack fails over without its last writes. Its diverged data is opened, and does not get the alias of the stack.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect_stack, choices: ['#1', true, true], through: m1}
- - {event: request, kind: launch_in_stack, choices: [true, '#1', true, wi1, 2], through: m2}
- - {event: request, kind: give_alias, choices: ['#1', false, 3], through: m1}
- - {event: request, kind: move_stack, choices: ['#2', m3], through: m1}
- - {event: request, kind: write, choices: ['#2', '', 4], through: m3}
- - {event: request, kind: replicate, at: 6, choices: ['#1'], through: m2}
- - {event: request, kind: write, choices: ['#1', '', 5], through: m3}
- - {event: request, kind: write, choices: ['#2', '', 6], through: m3}
  - {event: fault, kind: hang, at: end, member: m3, seconds: 16.0}
- - {event: request, kind: open_diverged, choices: [wk0], through: m2}
