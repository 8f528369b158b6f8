about: A daemon hangs right after a write, so its instance fails over without it. The write is then opened as diverged data.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m2}
- - {event: request, kind: write, choices: ['#1', '', 2], through: m3}
- - {event: request, kind: replicate, at: 2, choices: ['#1'], through: m2}
- - {event: request, kind: write, at: 1, choices: ['#1', '', 3], through: m1}
  - {event: fault, kind: hang, at: end, member: m1, seconds: 16.0}
- - {event: request, kind: open_diverged, choices: [wi0], through: m2}
