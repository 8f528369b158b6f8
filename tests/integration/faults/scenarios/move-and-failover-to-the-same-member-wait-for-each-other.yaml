about: A stack is moved and failed over to the same member at once. Neither may wait for the locks that the other holds on the far member.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch_in_stack, choices: [true, '#1', true, wi1, 2], through: m2}
- - {event: request, kind: protect_stack, choices: ['#1', true, true], through: m1}
- - {event: request, kind: write, at: 6, choices: ['#1', '', 3], through: m1}
- - {event: request, kind: replicate, choices: ['#1'], through: m1}
  - {event: request, kind: move_stack, at: before storage call, choices: ['#1', m2], through: m3}
  - {event: request, kind: fail_over, at: 'before connection: MoveSource._request', choices: ['#1'], through: m1}
