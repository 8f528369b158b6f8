services:
  active: {image: registry.test/probe, profiles: [tools, debug], command: ["true"]}
  inactive: {image: registry.test/probe, profiles: [backup], command: ["true"]}
