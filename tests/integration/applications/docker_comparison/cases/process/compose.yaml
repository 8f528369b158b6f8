services:
  app:
    image: registry.test/unprivileged
    working_dir: /not/in/image
    command:
      - |
        echo "pid: $$$$"
        see umask umask
        see directory pwd
        owners /not/in/image / /tmp /etc/hosts /etc/resolv.conf
        if [ -t 1 ]; then echo "output is a terminal: yes"; else echo "output is a terminal: no"; fi
        can "input is at its end" timeout 2 cat
        echo "opens /dev/stderr: yes" > /dev/stderr
        can "has /.dockerenv" test -e /.dockerenv
        can "listens on port 80" httpd -p 80
        see "ignored signals" awk '/^SigBlk|^SigIgn/ {print $$2}' /proc/self/status
