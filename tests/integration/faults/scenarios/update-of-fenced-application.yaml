about: A host is cut off while it fetches a bad image, and its fence kills the application. The update still tests
  the new version, and returns to the old one.
timing: 6117
steps:
- - {event: request, kind: launch, choices: [false, true, m3, true, true, wi4, 8], through: m3}
- - {event: request, kind: protect, choices: ['#8'], through: m3}
- - {event: request, kind: write, choices: ['#8', '', 9], through: m2}
- - {event: request, kind: update_image, choices: ['#8', bad, 14], through: m1}
  - {event: fault, kind: partition, at: 'before commit: import image ', member: here, seconds: 9.95}
