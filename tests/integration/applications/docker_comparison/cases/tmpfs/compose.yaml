services:
  app:
    image: registry.test/probe
    tmpfs: [/plain, /data, "/sized:size=4m,mode=750,uid=33,gid=999", "/programs:exec,suid", "/strict:rw,noexec,nosuid,nodev"]
    volumes: [{type: tmpfs, target: /long, tmpfs: {size: 2m, mode: 0700}}]
    command:
      - |
        mount_flags /plain /sized /programs /strict /long
        owners /plain /data /sized /long
        listings /data
        kibibytes /sized /long
