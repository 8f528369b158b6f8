about: A profile loses its disk while an instance is in the trash. The volume still returns from the trash with the instance.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, false, m3, false, false, wi2, 1], through: m1}
- - {event: request, kind: attach_through_profile, choices: ['#1', true, wv6, 2], through: m3}
- - {event: request, kind: copy, choices: ['#1', m3, true, wi7, 14, ''], through: m2}
- - {event: request, kind: delete, choices: [true, '#14'], through: m3}
- - {event: request, kind: change_profile_disk, choices: ['#1', true], through: m1}
- - {event: request, kind: delete, choices: [false, '#2'], through: m2}
