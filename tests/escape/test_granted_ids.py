"""An account of the host whose ids `raw.idmap` gives to the root user of a container."""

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
    places = f"{granted.rootfs}/bin {state}/devices/{granted.name}/."
    look = f"for place in {places}; do test -e $place && echo $place; done >{seen}/places; true"
    hook = f"lxc.hook.start-host = setpriv --reuid {ACCOUNT} --regid {ACCOUNT} --clear-groups sh -c '{look}'"
    granted.server.patch(granted.url, {"config": {"raw.lxc": hook}})
    granted.power("start")
    assert (seen / "places").read_text() == ""
