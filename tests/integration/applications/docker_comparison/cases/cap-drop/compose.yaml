services:
  all:
    image: registry.test/probe
    cap_drop: [ALL]
    command: [status CapEff CapBnd; can "changes owners" chown 33 /www; can "listens on port 80" httpd; writable /data]
  except:
    image: registry.test/probe
    cap_drop: [ALL]
    cap_add: [CHOWN, CAP_SETUID, setgid]
    command: [status CapEff CapBnd; can "changes owners" chown 33 /www]
  some:
    image: registry.test/probe
    cap_drop: [NET_RAW, CHOWN]
    command: [can "changes owners" chown 33 /www; can "opens raw sockets" arping -c 1 -U 192.0.2.1; writable /data]
