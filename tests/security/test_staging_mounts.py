"""Other containers and host users try to reach a container's files through the staging mounts of a start."""

import os
import shutil
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from lxdnode.drivers.linux import idmap
from tests.harness.attacks.devices import LOOPS
from tests.harness.attacks.forged_backups import HEADERS, forged
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import within

pytestmark = pytest.mark.slow


@pytest.fixture
def victim(guest: Guest, fingerprint: str) -> Iterator[Guest]:
    guest.server.post("/1.0/containers", {"name": "victim", "source": {"type": "image", "fingerprint": fingerprint}})
    yield Guest(guest.server, "victim")
    guest.server.lxc("delete", "--force", "victim", check=False)


@pytest.mark.parametrize("readonly", ["true", "false"])
def test_recursive_disk_does_not_expose_starting_container(
    guest: Guest, victim: Guest, outside: Outside, readonly: str
) -> None:
    """Container root can choose the moment with `reboot`.

    Regression: a read-only disk kept the other container's files mounted. That start then failed, and the container
    kept running but was reported as stopped.
    """
    server, waits = guest.server, outside.path / "waits"
    hook = f"lxc.hook.pre-start = sh -c 'touch {waits}; while test -e {waits}; do sleep 0.05; done'"
    server.patch(victim.url, {"config": {"raw.lxc": hook}})
    host = {"type": "disk", "source": str(server.directory), "recursive": "true", "readonly": readonly}
    guest.add_devices(first=host | {"path": "/mnt"})
    with ThreadPoolExecutor() as threads:
        started = threads.submit(victim.power, "start")
        try:
            within(30, "the start is paused", waits.exists)
            guest.power("start")
            guest.add_devices(plugged=host | {"path": "/srv"})
            seen = guest.run("ls -d /mnt/starts/victim/rootfs /srv/starts/victim/rootfs 2>/dev/null")[1]
        finally:
            waits.unlink(missing_ok=True)
    assert seen == ""
    started.result()


@pytest.mark.parametrize(("name", "source"), [("folder", "."), ("file", "secret")])
def test_recursive_disk_does_not_pin_disks_of_other_container(
    guest: Guest, victim: Guest, outside: Outside, name: str, source: str
) -> None:
    """The recursive disk has copies of the other container's mounts, which persist without shared propagation."""
    disk = {"type": "disk", "path": "/mnt/disk", "readonly": "true"}
    victim.add_devices(**{name: disk | {"source": str(outside.path / source)}})
    victim.power("start")
    guest.add_devices(d=disk | {"source": str(guest.server.directory), "recursive": "true"})
    guest.power("start")
    guest.server.lxc("config", "device", "remove", victim.name, name)
    guest.server.lxc("delete", "--force", victim.name)
    assert outside.is_untouched()


def run_during_start(guest: Guest, outside: Outside, script: str) -> str:
    """Run a script in the staging directory during a start, as container ID 65535, and return its output."""
    user, group = idmap.unused_ids(idmap.decode(guest.server.get(guest.url)["config"]["volatile.idmap.next"]))
    look, seen = outside.path / "look", outside.path / "seen"
    look.write_text(f"cd {guest.server.directory}/starts/{guest.name} && {script}; true")
    hook = f"lxc.hook.start-host = sh -c 'setpriv --reuid {user} --regid {group} --clear-groups sh {look} >{seen}'"
    guest.server.patch(guest.url, {"config": {"raw.lxc": hook}})
    guest.power("start")
    return seen.read_text()


def test_setuid_program_in_shifted_backup_does_not_grant_host_root(guest: Guest, outside: Outside) -> None:
    """A backup can claim that its files are already shifted, and thereby choose their owners."""
    server = guest.server
    ids = server.get(guest.url)["config"]["volatile.idmap.next"]
    for path in (guest.rootfs.resolve(), *guest.rootfs.rglob("*")):
        os.lchown(path, *idmap.to_host(idmap.decode(ids), 0, 0))
    shutil.copy("/usr/bin/id", guest.rootfs / "trap")
    (guest.rootfs / "trap").chmod(0o4755)
    server.post(f"{guest.url}/backups", {"name": "b"})
    files = server.request("GET", f"{guest.url}/backups/b/export")[2]
    server.delete(guest.url)
    backup = forged(files, guest.name, {"config": {"volatile.last_state.idmap": ids}})
    server.call("POST", "/1.0/containers", backup, HEADERS)
    ran, *user = run_during_start(guest, outside, "echo there; rootfs/trap -u").split() or [""]
    assert ran == "there", "The script did not run in the staging directory"
    assert user != ["0"]
    assert guest.run("test -u /trap")[0] == 0
    assert guest.run("touch /new && stat -c %u:%g /new /bin/busybox") == (0, "0:0\n0:0\n")


@pytest.mark.parametrize("way", ["rootfs", "volume", "shifted volume", "disk"])
def test_device_node_in_volume_is_unusable_for_host_user(
    guest: Guest, outside: Outside, way: str, request: pytest.FixtureRequest
) -> None:
    """The device cgroup does not apply to host users, to whom container root can also pass a descriptor."""
    server, directory = guest.server, guest.rootfs
    if "volume" in way:
        server.lxc("storage", "volume", "create", "default", "v", f"security.shifted={str(way != 'volume').lower()}")
        request.addfinalizer(lambda: server.lxc("storage", "volume", "delete", "default", "v"))
        request.addfinalizer(lambda: server.lxc("delete", "--force", guest.name))
        guest.add_devices(v={"type": "disk", "pool": "default", "source": "v", "path": "/mnt"})
        directory = server.directory / "storage-pools/default/custom/default_v"
        directory.chmod(0o755)
    elif way == "disk":
        directory = guest.rootfs / "bin"
        guest.add_devices(d={"type": "disk", "source": str(directory), "path": "/mnt"})
    os.mknod(directory / "node", stat.S_IFCHR, LOOPS.stat().st_rdev)
    (directory / "node").chmod(0o666)
    script = "for at in rootfs 0 1 2; do test -c $at/node && echo found && (: <$at/node) && echo opened; done"
    assert run_during_start(guest, outside, script) == "found\n"
