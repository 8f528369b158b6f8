services:
  app:
    image: registry.test/probe
    read_only: true
    tmpfs: [/run]
    volumes: ["data:/data", "new:/not/in/image"]
    command: [writable / /etc /tmp /etc/hosts /run /dev/shm /data /not/in/image; listings /data]
volumes: {data: , new: }
