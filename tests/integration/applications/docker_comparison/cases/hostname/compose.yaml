x-probe: &probe
  image: registry.test/probe
  command:
    - |
      see hostname hostname
      see "full name" hostname -f
      variables HOSTNAME
      contents /etc/hostname /proc/sys/kernel/domainname
      can "resolves to its own address" sh -c 'ip -o address show eth0 | grep " $$(hostname -i | cut -d" " -f1)/"'
services:
  short: {<<: *probe, hostname: mail}
  dotted: {<<: *probe, hostname: mx.example.com}
  domain: {<<: *probe, hostname: smtp, domainname: example.org}
