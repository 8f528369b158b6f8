"""What someone who knows Docker or Proxmox types either works, or gets a message that says what to type."""

import shlex

import pytest

from tests.harness.daemons import Daemon

WORKS = None
MISTAKES = {
    "run -d --name site nginx": "lxd-node launch IMAGE NAME",
    "ps -a": "lxd-node list",
    "rm web": "lxd-node delete NAME",
    "kill web": "lxd-node stop NAME --force",
    "inspect web": "lxd-node config show NAME",
    "images": "lxd-node image list",
    "cp index.html web:/srv": "lxd-node file push",
    "build -t app .": "Push the image to a registry",
    "login ghcr.io": "lxd-node registry login",
    "volume ls": "lxd-node storage volume list",
    "up -d": "lxd-node compose up",
    "lsit": 'Did you mean "list"',
    "image ls": WORKS,
    "network ls": WORKS,
    "help launch": WORKS,
    "list -a": "always listed",
    "exec -it web sh": "lxd-node exec NAME -- COMMAND",
    "logs --tail 20 web": "| tail -n 20",
    "launch --name site nginx": "lxd-node launch IMAGE NAME",
    "launch nginx": "REFERENCE [REMOTE:]NAME",
    "launch -d nginx site": "Leave the option out",
    "launch -it debian site": "lxd-node exec NAME -- sh",
    "launch nginx site --restart=always": "-c boot.autorestart=true",
    "launch nginx site --memory 1g": "-c limits.memory=1GiB",
    "launch nginx site --cpus 2": "-c limits.cpu=2",
    "launch nginx site -p 8080:80": "--publish 8080:80",
    "launch nginx site --publish 80": "Write 80:80",
    "launch nginx site -v /srv:/srv": "config device add",
    "launch nginx site -c limits.memory=1G": "limits.memory=1GiB",
    "launch distros:debian/12 site --publish 80:80": "lxd-node config device add site http proxy",
    "launch busybox web": "Choose another name",
    "config set web limits.memory 512m": "limits.memory=512MiB",
    "storage volume create default data size=10G": "size=10GiB",
    "enter web": "lxd-node exec NAME -- sh",
    "destroy web": "lxd-node delete NAME",
    "migrate web beta": "lxd-node move NAME --target MEMBER",
    "rollback web snap0": "lxd-node restore NAME SNAPSHOT",
    "cluster create prod": "lxd-node init",
    "backup create web": "lxd-node backup run NAME",
    "backup web": "lxd-node backup run",
    "launch 127.0.0.1:1/site busybox": "The image comes before the name",
    "exec -u root web id": "--user NUMBER",
    "exec -e A=b web env": "--env NAME=VALUE",
    "network create backend --subnet 10.50.0.0/24": "ipv4.address=",
    "config set web limits.memory 2048": "limits.memory=2048MiB",
    "config set web limit.cpu=2": 'Did you mean "limits.cpu"',
    "snapshot create web before": "lxd-node snapshot NAME SNAPSHOT",
    "export web s3://backups/web.tar.gz": "lxd-node backup target add",
    "launch busybox site --memory 512m --cpus 2": "-c limits.cpu=2",
    "config web": "lxd-node config show web",
    "snapshot web before --description text": "lxd-node snapshot NAME SNAPSHOT",
    "export web root@nas:/backups/web.tar.gz": "lxd-node backup target add",
    "launch busybox site -e A=b": "lxd-node config set site environment.NAME=VALUE",
    "launch busybox site --publish 8080:80": "lxd-node config device add site http proxy",
    "config set web cores=2": "limits.cpu=2",
    "cluster add 192.0.2.2": "lxd-node cluster join TOKEN",
    "launch busybox my_site": "Write: my-site",
    "backup target add nas backup@nas:/srv/backups": "sftp://backup@nas/srv/backups",
}
"""A part of the advice for each command line. test_zfs_datasets.py has the zpool that holds other datasets."""


@pytest.fixture(scope="module")
def host(server: Daemon, image: bytes) -> Daemon:
    """A server with the image `busybox` and the instance `web`."""
    server.post("/1.0/images", image)
    fingerprint = server.get("/1.0/images")[0].rsplit("/", 1)[1]
    server.command("image", "alias", "create", "busybox", fingerprint)
    server.command("launch", "busybox", "web", "--no-start")
    return server


@pytest.mark.parametrize(("line", "advice"), MISTAKES.items(), ids=list(MISTAKES))
def test_mistake_works_or_says_what_to_type(host: Daemon, line: str, advice: str | None) -> None:
    done = host.command(*shlex.split(line), check=advice is WORKS)
    if advice is not WORKS:
        assert done.returncode and advice in done.stderr.decode()


def test_application_with_the_name_of_an_instance_is_refused(host: Daemon) -> None:
    done = host.command("launch", "127.0.0.1:1/app", "web", check=False)
    assert "An instance named web already exists" in done.stderr.decode()
    assert host.get("/1.0/instances") == ["/1.0/instances/web"]
