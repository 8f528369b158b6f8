"""A container passes file descriptors to the daemon, which accepts none but must still close them."""

import pytest

from lxdnode.api.devlxd import MAX_CONNECTIONS
from lxdnode.drivers.linux.idmap import of_process
from tests.harness import devlxd_client as inside
from tests.harness.attacks.guest import Guest

pytestmark = pytest.mark.release
_LONG = 100
"""Seconds that the passed socket takes to close. The sender chooses this value."""


@pytest.fixture
def init(guest: Guest) -> tuple[int, int]:
    """Start the container and return its init's PID and the host UID of container root."""
    guest.power("start")
    pid: int = guest.server.get(f"{guest.url}/state")["pid"]
    return pid, of_process(pid)[0].Hostid


def daemon(guest: Guest) -> int:
    """Return the daemon's PID."""
    assert guest.server.process is not None
    return guest.server.process.pid


def is_responsive(guest: Guest) -> bool:
    """Return whether the daemon responds to a series of requests."""
    return all(guest.server.request("GET", "/1.0", timeout=5)[0] == 200 for _ in range(30))


@pytest.mark.parametrize("user", [0, 1000])
@pytest.mark.parametrize("urgently", [False, True])
def test_passed_lingering_socket_does_not_block_daemon(
    guest: Guest, init: tuple[int, int], user: int, urgently: bool
) -> None:
    """Regression: closing the socket blocked the event loop."""
    pid, root = init
    with inside.pass_lingering_socket(daemon(guest), pid, root + user, _LONG, urgently=urgently):
        assert is_responsive(guest)


def test_lingering_socket_in_accept_queue_does_not_block_stop(guest: Guest, init: tuple[int, int]) -> None:
    """The connection that carries the socket is queued behind the maximum number of connections."""
    with inside.hold(*init, MAX_CONNECTIONS + 1):
        assert is_responsive(guest)
        with inside.pass_lingering_socket(daemon(guest), *init, _LONG):
            guest.power("stop")
            assert is_responsive(guest)
