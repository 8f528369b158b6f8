about: After a backup, a profile attaches the instance's volume as another disk. A copy from the backup must not get the original there.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi0, 1], through: m1}
- - {event: request, kind: attach_through_profile, choices: ['#1', false, wv1, 2], through: m1}
- - {event: request, kind: change_profile_disk, choices: ['#1', true], through: m1}
- - {event: request, kind: create_and_attach, choices: [false, '#1', true, true, wv3, 3, false], through: m1}
- - {event: request, kind: back_up, choices: [true, '#1', 4], through: m1}
- - {event: request, kind: change_profile_disk, choices: ['#1', '#3'], through: m1}
- - {event: request, kind: restore_copy, choices: ['backup #4', true, wi1, 5, m1, 6], through: m1}
