about: A running application has a profile's disk whose volume is on another member. An image update does not stop
  it, because it could not start again.
timing: 7023
steps:
- - {event: request, kind: launch, choices: [false, true, m2, true, true, wi7, 1], through: m2}
- - {event: request, kind: toggle_profile, choices: ['#1'], through: m3}
- - {event: request, kind: launch, choices: [false, true, m1, false, true, wi4, 2], through: m2}
- - {event: request, kind: attach_through_profile, choices: ['#2', false, wv1, 3], through: m3}
- - {event: request, kind: update_image, at: 0.3, choices: ['#1', two, false, 11], through: m1}
