about: A profile drops a disk between the commit of a takeover and the creation of its volumes. The volume must arrive.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: protect, choices: ['#1'], through: m1}
- - {event: request, kind: attach_through_profile, choices: ['#1', true, wv0, 2], through: m1}
- - {event: request, kind: write, choices: ['#1', 'dp', 3], through: m1}
- - {event: request, kind: fail_over, at: 6, choices: ['#1'], through: m1}
  - {event: request, kind: change_profile_disk, at: 'in a passing phase: fail over', choices: ['#1', true], through: m2}
