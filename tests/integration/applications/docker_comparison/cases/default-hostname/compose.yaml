services:
  app:
    image: registry.test/probe
    command:
      - |
        can "is the ID of the container" sh -c 'hostname | grep -xE "[0-9a-f]{12}"'
        can "resolves to its own address" sh -c 'ip -o address show eth0 | grep " $$(hostname -i | cut -d" " -f1)/"'
