"""A power cut of a member's host. The demo uses this too, and has no pytest."""

import os
import signal
from collections.abc import Iterable
from contextlib import suppress

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.network.external.announcement import SavedAnnouncements
from tests.harness.daemons import Daemon, processes_of, within


def cut_power(member: Daemon, supervisors: Iterable[int]) -> None:
    """Kill everything on a member's host, and clear what a reboot would.

    Args:
        supervisors: The PIDs of the processes that would replace a killed fence, such as the other one of its pair.
    """
    for pid in supervisors:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    Fence(member.directory).stop()
    saved = SavedAnnouncements(Fence(member.directory).announcements)
    for address, announcement in list(saved.by_address.items()):
        assert member.host is not None
        with network_namespace(f"/run/netns/{member.host.namespace}"):
            announcement.withdraw()
        saved.remove(address)
    member.clean_up()
    within(30, f"nothing runs on {member.name}", lambda: not processes_of(member.directory))
