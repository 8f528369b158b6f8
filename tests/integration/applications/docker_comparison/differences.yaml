# What the services observe under lxd-node instead. Each top-level key is a bold sentence of doc/compose.md.
Root is not the host's root.:
  default-capabilities:
    app/creates devices: 'no'
    app/mounts: 'yes'
    app/root is the host's root: 'no'
The default host name is the name of the instance:
  default-hostname:
    app/is the ID of the container: 'no'
Docker's generated names do not resolve.:
  names:
    app/db.names_default leads to: fails
    app/names-my_cache-1 leads to: fails
"`/etc/resolv.conf` names the servers of the networks":
  resolver:
    app/resolv.conf names 127.0.0.11: 'no'
An internal network has a default route.:
  networks:
    db/has a default route: 'yes'
The standard streams are a terminal:
  process:
    app/input is at its end: 'no'
    app/output is a terminal: 'yes'
There is no `/.dockerenv`.:
  process:
    app/has /.dockerenv: 'no'
A health check has no supplementary groups.:
  health-check:
    db/the check runs as: uid=1000(app) gid=1000(app) /srv value /home/app
An empty volume and a missing `working_dir` belong to the service's user:
  local-directory:
    app/can write /data: 'yes'
    app/owner of /data: 1000:1000 750
  named-volume:
    app/can write /new: 'yes'
    app/can write /srv: 'yes'
    app/owner of /new: 1000:1000 755
    app/owner of /srv: 1000:1000 755
  process:
    app/owner of /not/in/image: 1000:1000 755
A secret or config has the mode 0444 and belongs to root:
  secrets:
    app/owner of /run/secrets/password: 0:0 444
    app/owner of /run/secrets/renamed: 33:0 440
    app/owner of /settings: 0:0 444
A tmpfs has the mode 1777:
  tmpfs:
    app/owner of /data: 0:0 1777
"`shm_size` does not limit `/dev/shm`.":
  limits:
    app//dev/shm has 128 MiB: 'no'
