about: An instance is updated while its host boots. Its autostart waits for the update.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi1, 2], through: m1}
- - {event: fault, kind: shutdown, member: m1, seconds: 0.5}
  - {event: fault, kind: stall, at: 'before commit: start instance', member: m3, seconds: 0.01}
  - {event: request, kind: schedule_backups, choices: [true, '#2', '@yearly'], through: m1}
  - {event: request, kind: launch, at: 'before commit: update instance', choices: [false, true, m2, true, true, false, wi2, 3], through: m2}
