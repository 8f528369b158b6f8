about: A host is cut off during an image update. The application fails over, but is not started.
fails_with: wrong content
timing: 6117
steps:
- - {event: request, kind: launch, choices: [false, true, m3, true, true, wi4, 8], through: m3}
- - {event: request, kind: protect, choices: ['#8'], through: m3}
- - {event: request, kind: write, choices: ['#8', '', 9], through: m2}
- - {event: request, kind: update_image, choices: ['#8', bad, 14], through: m1}
  - {event: fault, kind: partition, at: 'before commit: import image ', member: here, seconds: 9.95}
