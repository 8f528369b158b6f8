about: An instance loses its protection through a profile while it is being stopped for a failover. It must run again on its member.
timing: 4
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: toggle_profile, choices: ['#1'], through: m1}
- - {event: request, kind: change_profile_protection, choices: ['#1', true], through: m1}
- - {event: request, kind: force_failover, at: 6, choices: ['#1'], through: m1}
  - {event: request, kind: change_profile_protection, at: 'after commit: instance wi0 is stopped', choices: ['#1', false], through: m2}
