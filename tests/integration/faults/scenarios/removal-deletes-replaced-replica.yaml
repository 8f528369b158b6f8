about: A member is lost and removed by force. Another member deletes its old replica, which is the last copy.
fails_with: deleted the last copy
timing: 7019
steps:
- - {event: request, kind: launch, choices: [false, true, m1, true, true, wi4, 8], through: m1}
- - {event: request, kind: write, at: 1.5, choices: ['#8', '', 16], through: m3}
- - {event: request, kind: move, choices: ['#8', m3, false], through: m3}
- - {event: request, kind: replace_member, choices: [true, '#8', m1, false], through: m2}
