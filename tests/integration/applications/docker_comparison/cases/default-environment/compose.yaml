services:
  app:
    image: registry.test/probe
    command:
      - |
        variables PATH HOME FROM_IMAGE TERM container USER LANG
        see "other variables" sh -c 'tr "\0" "\n" < /proc/1/environ | cut -d= -f1 | sort | grep -vxE "TERM|container|HOSTNAME"'
        can "HOSTNAME is the host name" sh -c 'tr "\0" "\n" < /proc/1/environ | grep -x "HOSTNAME=$$(hostname)"'
