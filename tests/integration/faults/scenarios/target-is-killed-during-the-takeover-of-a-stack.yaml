about: The new member of a stack is killed right after the commit of the failover. Its next daemon must start every instance of the stack.
timing: 1
steps:
- - {event: request, kind: launch_in_stack, choices: [false, wk0, false, true, wi5, 1], through: m1}
- - {event: request, kind: launch_in_stack, choices: [true, '#1', true, wi4, 2], through: m2}
- - {event: request, kind: protect_stack, choices: ['#1', true, true], through: m1}
- - {event: request, kind: fail_over, at: 6, choices: ['#2'], through: m3}
  - {event: fault, kind: kill, at: 'in a passing phase: fail over', member: here, seconds: 0.13}
