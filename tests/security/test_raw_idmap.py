"""Attacks by a host user whose IDs `raw.idmap` maps into a container."""

import os
import subprocess

import pytest

from tests.harness.attacks.guest import Guest, Outside

pytestmark = pytest.mark.slow

ACCOUNT = 9_000_000
"""`newuidmap` accepts only IDs that /etc/subuid grants to root."""


@pytest.fixture
def granted(guest: Guest) -> Guest:
    guest.server.patch(guest.url, {"config": {"security.idmap.isolated": "true", "raw.idmap": f"both {ACCOUNT} 0"}})
    return guest


def as_account(script: str) -> "subprocess.Popen[bytes]":
    return subprocess.Popen(["sh", "-c", script], user=ACCOUNT, group=ACCOUNT, extra_groups=[], stdout=subprocess.PIPE)


def test_mapped_user_cannot_redirect_state_file_writes(granted: Guest, outside: Outside) -> None:
    """Regression: the user owned the container's state directory, and host root followed a symlink in it."""
    notes, secret = granted.server.directory / "devices" / granted.name, outside.path / "secret"
    granted.power("start")
    read, _ = as_account(f"ln -s {secret} {notes}/stopped; cat {notes}/plugged").communicate()
    granted.power("stop")
    assert secret.read_text() == outside.secret
    assert not read


def test_mapped_user_cannot_reach_volumes_during_start(granted: Guest, outside: Outside) -> None:
    """On disk, a setuid program created by container root belongs to host root.

    The hook stands in for a process of the user that runs during the start.
    """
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
def test_uid_65535_cannot_gain_host_root_during_start(
    guest: Guest, outside: Outside, way: str, request: pytest.FixtureRequest
) -> None:
    """Container UID 65535 can traverse the directories where liblxc finds the container's files.

    So can root of another container with the same IDs, given a descriptor. Neither may plant symlinks among the
    daemon's state files or run a setuid program.
    """
    server, seen = guest.server, outside.path / "seen"
    server.patch(guest.url, {"config": {"security.idmap.isolated": "true", "raw.idmap": f"both {ACCOUNT} 65535"}})
    (guest.rootfs / "mnt").mkdir(exist_ok=True)
    if way == "volume":
        server.lxc("storage", "volume", "create", "default", "v", "security.shifted=true")
        request.addfinalizer(lambda: server.lxc("storage", "volume", "delete", "default", "v"))
        request.addfinalizer(lambda: server.lxc("delete", "--force", guest.name))
        guest.add_devices(v={"type": "disk", "pool": "default", "source": "v", "path": "/mnt"})
    guest.power("start")
    assert guest.run("cp /bin/busybox /mnt/trap && chmod 4755 /mnt/trap") == (0, "")
    guest.power("stop")
    if way == "disk":
        guest.add_devices(d={"type": "disk", "source": str(guest.rootfs / "mnt"), "path": "/srv"})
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
