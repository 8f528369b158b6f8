services:
  app:
    image: registry.test/probe
    command:
      - |
        status NoNewPrivs Seccomp
        can "changes owners" chown 33 /www
        can "pings" ping -c 1 127.0.0.1
        can "mounts" mount -t tmpfs tmpfs /srv
        can "creates devices" mknod /tmp/null c 1 3
        can "root is the host's root" grep -E '^ *0 +0 ' /proc/self/uid_map
