about: A host is cut off after an update has replaced the files of an application. The application fails over, and runs
  its old version. The host does not record the new image when it returns.
timing: 1
steps:
- - {event: request, kind: launch, choices: [false, true, m3, true, true, wi4, 8], through: m3}
- - {event: request, kind: protect, choices: ['#8'], through: m3}
- - {event: request, kind: write, choices: ['#8', '', 9], through: m2}
- - {event: request, kind: update_image, at: 6, choices: ['#8', bad, 14], through: m1}
  - {event: fault, kind: partition, at: 'before commit: refresh instance', count: 2, member: here, seconds: 25}
