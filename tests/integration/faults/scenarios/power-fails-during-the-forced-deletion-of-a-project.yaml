about: The power fails while a project is deleted by force. The next daemon completes the deletion through its own socket.
timing: 1
steps:
- - {event: request, kind: launch, choices: [true, true, m2, false, true, wi0, 1], through: m2}
- - {event: request, kind: delete_project, choices: ['#1'], through: m2}
  - {event: fault, kind: power_cut, at: 'in a passing phase: delete instance', member: here, seconds: 1.0}
