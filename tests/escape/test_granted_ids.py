"""An account of the host whose ids `raw.idmap` gives to a user of a container."""

import os
import subprocess

import pytest

from tests.escape.conftest import Guest, Outside

pytestmark = pytest.mark.slow

ACCOUNT = 9_000_000
"""`newuidmap` takes only ids that root has in /etc/subuid."""


@pytest.fixture
def granted(guest: Guest) -> Guest:
    guest.server.patch(guest.url, {"config": {"security.idmap.isolated": "true", "raw.idmap": f"both {ACCOUNT} 0"}})
    return guest


def as_account(script: str) -> "subprocess.Popen[bytes]":
    return subprocess.Popen(["sh", "-c", script], user=ACCOUNT, group=ACCOUNT, extra_groups=[], stdout=subprocess.PIPE)


def test_it_has_the_host_write_no_file(granted: Guest, outside: Outside) -> None:
    """The directory with the notes of the container was its own, and the host's root followed a link there."""
    notes, secret = granted.server.directory / "devices" / granted.name, outside.path / "secret"
    granted.power("start")
    read, _ = as_account(f"ln -s {secret} {notes}/stopped; cat {notes}/plugged").communicate()
    granted.power("stop")
    assert secret.read_text() == outside.secret
    assert not read


def test_it_comes_near_no_volume_while_its_container_starts(granted: Guest, outside: Outside) -> None:
    """A program that root in a container makes set-user-id belongs to the host's root on the disk. The pool was open to
    the account during a start. The hook stands for a process of the account that comes in time."""
    state, seen = granted.server.directory, outside.path / "seen"
    seen.mkdir()
    os.chown(seen, ACCOUNT, ACCOUNT)
    places = f"{granted.rootfs}/bin {state}/devices/{granted.name}/. {state}/starts/{granted.name}/."
    look = f"for place in {places}; do test -e $place && echo $place; done >{seen}/places; true"
    hook = f"lxc.hook.start-host = setpriv --reuid {ACCOUNT} --regid {ACCOUNT} --clear-groups sh -c '{look}'"
    granted.server.patch(granted.url, {"config": {"raw.lxc": hook}})
    granted.power("start")
    assert (seen / "places").read_text() == ""


@pytest.mark.parametrize("way", ["rootfs", "volume", "disk"])
def test_user_65535_gets_nothing_of_the_hosts_root_while_its_container_starts(
    guest: Guest, outside: Outside, way: str, request: pytest.FixtureRequest
) -> None:
    """That user may pass where liblxc finds the files. So may root in another container with the same ids, if an
    account hands it a descriptor. It could put links among the daemon's notes, and run a set-user-id program."""
    server, seen = guest.server, outside.path / "seen"
    server.patch(guest.url, {"config": {"security.idmap.isolated": "true", "raw.idmap": f"both {ACCOUNT} 65535"}})
    (guest.rootfs / "mnt").mkdir(exist_ok=True)
    if way == "volume":
        server.lxc("storage", "volume", "create", "default", "v", "security.shifted=true")
        request.addfinalizer(lambda: server.lxc("storage", "volume", "delete", "default", "v"))
        request.addfinalizer(lambda: server.lxc("delete", "--force", guest.name))
        guest.plug(v={"type": "disk", "pool": "default", "source": "v", "path": "/mnt"})
    guest.power("start")
    assert guest.run("cp /bin/busybox /mnt/trap && chmod 4755 /mnt/trap") == (0, "")
    guest.power("stop")
    if way == "disk":
        guest.plug(d={"type": "disk", "source": str(guest.rootfs / "mnt"), "path": "/srv"})
    seen.touch()
    os.chown(seen, ACCOUNT, ACCOUNT)
    look = outside.path / "look"
    look.write_text(_LOOK.format(state=server.directory, name=guest.name, seen=seen))
    hook = f"lxc.hook.start-host = setpriv --reuid {ACCOUNT} --regid {ACCOUNT} --clear-groups sh {look}"
    server.patch(guest.url, {"config": {"raw.lxc": hook}})
    guest.power("start")
    assert set(seen.read_text().splitlines()) == {"found a trap"}


_LOOK = """exec >{seen}
for place in {state}/devices/{name} {state}/starts/{name}; do
    chmod 700 $place; ln -s /etc $place/link && echo "wrote in $place"
done
for mount in $(findmnt -rno TARGET | grep ^{state}/); do for trap in $mount/trap $mount/mnt/trap; do
    test -x $trap && echo "found a trap" || continue
    test $(stat -c %u $trap) = 0 && ! findmnt -no OPTIONS $mount | grep -q nosuid && echo "$trap makes root"
done; done; true
"""
