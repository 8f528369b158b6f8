about: An instance is moved between the boot of its host and its autostart. It starts on the target.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi1, 2], through: m1}
- - {event: fault, kind: shutdown, member: m1, seconds: 0.5}
  - {event: request, kind: move, at: 'before commit: start instance', choices: ['#2', m2, false], through: m1}
