"""Empty state files left by a power loss, and containers in a reboot loop."""

import time

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.daemons import within

pytestmark = pytest.mark.release


@pytest.mark.parametrize("note", ["plugged", "proxy.web.pid"])
def test_empty_state_file_does_not_prevent_daemon_startup(guest: Guest, note: str) -> None:
    guest.power("start")
    guest.power("stop")
    guest.server.kill()
    (guest.server.directory / "devices" / guest.name / note).write_bytes(b"")
    guest.server.start().wait_ready(8)
    guest.power("start")


def test_reboot_loop_is_rate_limited(guest: Guest) -> None:
    """Each start costs host CPU time and a database write. Regression: there were fifteen per second."""

    def reboots() -> int:
        return guest.server.output().count("instance has rebooted")

    init = b"#!/bin/sh\nsleep 0.3\nexec reboot -n -f\n"
    guest.server.call("POST", f"{guest.url}/files?path=/sbin/init", init, {"X-LXD-mode": "0755"})
    guest.power("start")
    within(20, "the container reboots", reboots)
    before = reboots()
    time.sleep(3)
    assert reboots() - before <= 4
    guest.power("stop")
