services:
  app:
    image: registry.test/probe
    ulimits: {nofile: {soft: 512, hard: 1000}, core: 0}
    sysctls: {net.core.somaxconn: 777}
    shm_size: 128m
    command:
      - |
        see "open files" sh -c 'ulimit -Sn; ulimit -Hn'
        see "core size" ulimit -Hc
        contents /proc/sys/net/core/somaxconn
        can "/dev/shm has 128 MiB" sh -c 'df -k /dev/shm | grep " 131072 "'
        owners /dev/shm
