services:
  app:
    image: registry.test/probe
    command:
      - |
        can "127.0.0.11 knows app" nslookup -type=a app. 127.0.0.11
        can "resolv.conf names 127.0.0.11" grep -x "nameserver 127.0.0.11" /etc/resolv.conf
        can "port 53 is free" httpd -p 53
        can "UDP port 53 is free" sh -c 'timeout 2 udpsvd 0.0.0.0 53 true 2>&1 | grep bind; [ $$? = 1 ]'
