services:
  app:
    image: registry.test/probe
    hostname: box
    extra_hosts: ["far:192.0.2.7", "here.example.com:127.0.0.1"]
    dns_search: [example.com]
    command:
      - |
        serve app
        see far awk '$$2 == "far" {print $$1}' /etc/hosts
        names here.example.com box app
        can "searches example.com" grep "^search.* example.com" /etc/resolv.conf
        can "resolves to its own address" sh -c 'ip -o address show eth0 | grep " $$(hostname -i | cut -d" " -f1)/"'
