# Written by scripts/checks/docker-reference --record, with Docker 26.1.5+dfsg1 and Compose 2.26.1-4.
anonymous-volume:
  app//data is mounted: 'yes'
  app//missing is mounted: 'yes'
  app//srv is mounted: 'yes'
  app/files in /data: seed
  app/files in /missing: ''
  app/files in /srv: file
  app/owner of /data: 1000:1000 750
  app/owner of /missing: 0:0 755
  app/owner of /srv: 0:0 755
  app/state: running
cap-drop:
  all/CapBnd: '0000000000000000'
  all/CapEff: '0000000000000000'
  all/can write /data: 'no'
  all/changes owners: 'no'
  all/listens on port 80: 'yes'
  all/state: running
  except/CapBnd: 00000000000000c1
  except/CapEff: 00000000000000c1
  except/changes owners: 'yes'
  except/state: running
  some/can write /data: 'yes'
  some/changes owners: 'no'
  some/opens raw sockets: 'no'
  some/state: running
client-address:
  client/8001/cgi-bin/client: 10.96.0.2
  client/8002/cgi-bin/client: 10.96.0.2
  client/8003/: fails
  web/state: running
command:
  cleared/arguments: <alone>
  cleared/state: running
  empty/arguments: <entry><default>
  empty/state: running
  entrypoint/arguments: <other>
  entrypoint/state: running
  text/arguments: <entry><one><two words><$HOME><a b><>
  text/state: running
default-capabilities:
  app/NoNewPrivs: '0'
  app/Seccomp: '2'
  app/changes owners: 'yes'
  app/creates devices: 'yes'
  app/mounts: 'no'
  app/pings: 'yes'
  app/root is the host's root: 'yes'
  app/state: running
default-environment:
  app/FROM_IMAGE: <image>
  app/HOME: </root>
  app/HOSTNAME is the host name: 'yes'
  app/LANG: unset
  app/PATH: </usr/bin:/bin>
  app/TERM: unset
  app/USER: unset
  app/container: unset
  app/other variables: FROM_IMAGE~HOME~PATH
  app/state: running
default-hostname:
  app/is the ID of the container: 'yes'
  app/resolves to its own address: 'yes'
  app/state: running
env-file:
  app/COMMENTED: <value>
  app/DERIVED: <plain/from .env>
  app/DOUBLE: <a~b "c">
  app/INHERITED: <from .env>
  app/LATER: <second>
  app/OVERRIDDEN: <by environment>
  app/PLAIN: <plain>
  app/SINGLE: '<${PLAIN} # kept>'
  app/state: running
environment:
  list/EQUALS: <a=b>
  list/FROM_IMAGE: <>
  list/QUOTED: <"kept">
  list/state: running
  mapping/EMPTY: <>
  mapping/FROM_IMAGE: <replaced>
  mapping/LINES: <first~second>
  mapping/NUMBER: <8080>
  mapping/PADDED: < padded >
  mapping/QUOTES: <it's "quoted" \ $HOME>
  mapping/SWITCH: <true>
  mapping/TEXT: <two  words>
  mapping/UNICODE: <Grüße>
  mapping/UNSET: unset
  mapping/dotted.name: dotted.name=dots
  mapping/state: running
extra-hosts:
  app/app leads to: app
  app/box leads to: app
  app/far: 192.0.2.7
  app/here.example.com leads to: app
  app/resolves to its own address: 'yes'
  app/searches example.com: 'yes'
  app/state: running
health-check:
  db/state: running
  db/the check runs as: uid=1000(app) gid=1000(app) groups=44(media),1000(app) /srv value /home/app
hostname:
  domain/HOSTNAME: <smtp>
  domain/content of /etc/hostname: smtp
  domain/content of /proc/sys/kernel/domainname: example.org
  domain/full name: smtp.example.org
  domain/hostname: smtp
  domain/resolves to its own address: 'yes'
  domain/state: running
  dotted/HOSTNAME: <mx.example.com>
  dotted/content of /etc/hostname: mx.example.com
  dotted/content of /proc/sys/kernel/domainname: (none)
  dotted/full name: mx.example.com
  dotted/hostname: mx.example.com
  dotted/resolves to its own address: 'yes'
  dotted/state: running
  short/HOSTNAME: <mail>
  short/content of /etc/hostname: mail
  short/content of /proc/sys/kernel/domainname: (none)
  short/full name: mail
  short/hostname: mail
  short/resolves to its own address: 'yes'
  short/state: running
init:
  asked/is process 1: 'no'
  asked/state: running
  own/is process 1: 'yes'
  own/state: running
inline-configs:
  app/can write /plain: 'yes'
  app/content of /etc/app/owned: port=8080~literal=$PORT
  app/content of /plain: port=8080~literal=$PORT
  app/owner of /etc/app/owned: 33:999 440
  app/owner of /plain: 0:0 444
  app/state: running
interpolation:
  app/ALTERNATIVE: <has one>
  app/BARE: <secret/x>
  app/DERIVED: <db://secret@db>
  app/EMPTY_DEFAULT: <default/>
  app/ESCAPED: <${PASSWORD}>
  app/HASH: <$2y$10$abc${PASSWORD}>
  app/NESTED_SET: <secret>
  app/NESTED_UNSET: <other>
  app/PASSWORD: <secret>
  app/state: running
limits:
  app//dev/shm has 128 MiB: 'yes'
  app/content of /proc/sys/net/core/somaxconn: '777'
  app/core size: '0'
  app/open files: 512~1000
  app/owner of /dev/shm: 0:0 1777
  app/state: running
local-directory:
  app/can write /data: 'no'
  app/can write /etc/app: 'no'
  app/can write /www: 'no'
  app/files in /data: ''
  app/files in /etc/app: app.conf
  app/files in /www: page
  app/owner of /data: 0:0 755
  app/owner of /etc/app: 0:0 755
  app/owner of /etc/app/app.conf: 0:0 644
  app/owner of /www: 0:0 755
  app/owner of /www/page: 0:0 644
  app/state: running
local-file:
  app/can write /var/lib/app/state: 'yes'
  app/can write /www/index.html: 'no'
  app/content of /var/lib/app/state: state
  app/content of /www/index.html: setting
  app/owner of /var/lib/app: 0:0 755
  app/owner of /var/lib/app/state: 0:0 644
  app/owner of /www/index.html: 0:0 644
  app/state: running
merging:
  app/BASE: <base>
  app/MAIN: <main>
  app/OVERRIDDEN: <override>
  app/content of /note: beside the extended file
  app/directory: /srv
  app/state: running
named-volume:
  app/can write /data: 'yes'
  app/can write /new: 'no'
  app/can write /srv: 'no'
  app/can write /www: 'no'
  app/files in /data: seed
  app/files in /new: ''
  app/files in /srv: ''
  app/files in /www: index.html
  app/owner of /data: 1000:1000 750
  app/owner of /data/seed: 0:0 755
  app/owner of /new: 0:0 755
  app/owner of /srv: 0:0 755
  app/owner of /www: 0:0 755
  app/state: running
names:
  app/DB leads to: db
  app/app leads to: app
  app/db leads to: db
  app/db.example.com leads to: db
  app/db.names_default leads to: db
  app/host.docker.internal leads to: fails
  app/linked leads to: db
  app/localhost leads to: app
  app/my_cache leads to: cache
  app/names-my_cache-1 leads to: cache
  app/names_database leads to: db
  app/postgres leads to: db
  app/state: running
  app/store leads to: db
  db/state: running
  my_cache/state: running
nested-mounts:
  file/can write /data: 'yes'
  file/can write /data/app.conf: 'no'
  file/content of /data/app.conf: setting
  file/content of /data/seed: from the image
  file/files in /data: app.conf~seed
  file/owner of /data: 1000:1000 750
  file/state: running
  volume/can write /data: 'yes'
  volume/can write /data/cache: 'yes'
  volume/files in /data: cache~deep~seed
  volume/owner of /data: 1000:1000 750
  volume/owner of /data/deep: 0:0 755
  volume/state: running
networks:
  app/127.0.0.11 knows db: 'yes'
  app/127.0.0.11 knows proxy: 'yes'
  app/db leads to: db
  app/has a default route: 'yes'
  app/proxy leads to: proxy
  app/state: running
  db/has a default route: 'no'
  db/state: running
  proxy/db leads to: fails
  proxy/state: running
no-new-privileges:
  app/CapEff: '0000000000000000'
  app/NoNewPrivs: '1'
  app/state: running
port-of-own-host:
  stranger/loopback port: fails
  stranger/published port: web
  stranger/state: running
  web/itself: web
  web/state: running
process:
  app/directory: /not/in/image
  app/has /.dockerenv: 'yes'
  app/ignored signals: 0000000000000000~0000000000000000
  app/input is at its end: 'yes'
  app/listens on port 80: 'yes'
  app/opens /dev/stderr: 'yes'
  app/output is a terminal: 'no'
  app/owner of /: 0:0 755
  app/owner of /etc/hosts: 0:0 644
  app/owner of /etc/resolv.conf: 0:0 644
  app/owner of /not/in/image: 0:0 755
  app/owner of /tmp: 0:0 1777
  app/pid: '1'
  app/state: running
  app/umask: '0022'
profiles:
  active/state: running
read-only:
  app/can write /: 'no'
  app/can write /data: 'yes'
  app/can write /dev/shm: 'yes'
  app/can write /etc: 'no'
  app/can write /etc/hosts: 'no'
  app/can write /not/in/image: 'yes'
  app/can write /run: 'yes'
  app/can write /tmp: 'no'
  app/files in /data: seed
  app/state: running
resolver:
  app/127.0.0.11 knows app: 'yes'
  app/UDP port 53 is free: 'yes'
  app/port 53 is free: 'yes'
  app/resolv.conf names 127.0.0.11: 'yes'
  app/state: running
restart-policy:
  any/start: 1, 2
  any/state: running
  limited/start: 1, 2, 3
  limited/state: exited with 3
  none/start: '1'
  none/state: exited with 3
secrets:
  app/can write /run/secrets/password: 'no'
  app/content of /etc/app.conf: setting
  app/content of /run/secrets/password: secret
  app/content of /settings: setting
  app/owner of /run/secrets/password: 0:0 644
  app/owner of /run/secrets/renamed: 0:0 644
  app/owner of /settings: 0:0 644
  app/state: running
shared-volume:
  reader/can write /all: 'no'
  reader/can write /part: 'yes'
  reader/content of /all/part/file: written
  reader/content of /part/file: written
  reader/owner of /part/file: 33:999 644
  reader/state: running
  writer/state: exited with 0
signals:
  chosen/signal: USR1
  chosen/state: exited with 0
  deaf/state: exited with 137
  default/signal: TERM
  default/state: exited with 0
  image/signal: QUIT
  image/state: exited with 0
tmpfs:
  app/KiB of /long: '2048'
  app/KiB of /sized: '4096'
  app/files in /data: ''
  app/flags of /long: tmpfs~rw~nosuid~nodev~noexec
  app/flags of /plain: tmpfs~rw~nosuid~nodev~noexec
  app/flags of /programs: tmpfs~rw~nodev
  app/flags of /sized: tmpfs~rw~nosuid~nodev~noexec
  app/flags of /strict: tmpfs~rw~nosuid~nodev~noexec
  app/owner of /data: 0:0 750
  app/owner of /long: 0:0 700
  app/owner of /plain: 0:0 1777
  app/owner of /sized: 33:999 750
  app/state: running
user:
  name/HOME: </home/app>
  name/id: uid=1000(app) gid=1000(app) groups=44(media),1000(app)
  name/state: running
  pair/HOME: </home/app>
  pair/id: uid=1000(app) gid=33(www-data) groups=33(www-data)
  pair/state: running
  root/HOME: </root>
  root/id: uid=0(root) gid=0(root) groups=0(root)
  root/state: running
  unknown/HOME: </>
  unknown/id: uid=4242 gid=0(root) groups=0(root)
  unknown/state: running
