about: A storage call fails while an image update is rolled back. The rollback is repeated, and the old version runs.
timing: 6078
steps:
- - {event: request, kind: launch, at: 1.5, choices: [false, false, m3, true, true, wi6, 39], through: m3}
- - {event: request, kind: update_image, choices: ['#39', bad, 40], through: m3}
- - {event: request, kind: update_image, at: 0.3, choices: ['#39', bad, 46], through: m1}
  - {event: fault, kind: storage_error, at: 'before commit: start instance wi6', member: here, seconds: 0.36}
