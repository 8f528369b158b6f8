about: A profile gets a disk between the commit of a move and the start. The instance must return to the member with that volume.
timing: 1
steps:
- - {event: request, kind: launch, choices: [true, true, m3, false, true, wi0, 2], through: m3}
- - {event: request, kind: attach_through_profile, choices: ['#2', true, wv7, 3], through: m3}
- - {event: request, kind: change_profile_disk, choices: ['#2', true], through: m2}
- - {event: request, kind: move, choices: ['#2', m1, false], through: m3}
  - {event: request, kind: change_profile_disk, at: 'before connection: Evacuations._on_owner', choices: ['#2', '#3'], through: m3}
