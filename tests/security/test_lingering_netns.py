"""A lingering connection keeps a network namespace alive after a stop, for as long as container root wants."""

import os
import signal
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.daemons import within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.release

NIC = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "late0", "security.mac_filtering": "true"}
_LINGER = """
import socket, subprocess
subprocess.run("ip link set lo up".split(), check=True)
listener = socket.create_server(("127.0.0.1", 0))
near, (far, _) = socket.create_connection(listener.getsockname()), listener.accept()
subprocess.run("ip link set lo down".split(), check=True)
"""
"""Neither end receives the other's FIN, so both retransmit for several minutes."""


@pytest.mark.parametrize("has_daemon", [True, False])
def test_hotplugged_nic_leaves_bridge_on_stop(guest: Guest, has_daemon: bool) -> None:
    """liblxc does not know the NIC. Left on the bridge without its filter, it could answer for any address."""

    def ports() -> list[str]:
        return run(*host_of(guest.server).enter, *"ip -o link show master lxdbr0".split()).splitlines()

    before = len(ports())
    guest.power("start")
    guest.add_devices(late=NIC)
    init = int(guest.server.get(f"{guest.url}/state")["pid"])
    run("nsenter", "-t", str(init), "--user", "--net", "--", "/usr/bin/python3", "-c", _LINGER)
    if has_daemon:
        guest.power("stop")
    else:
        guest.server.kill()
        os.kill(init, signal.SIGKILL)
        within(10, "init has exited", lambda: not Path(f"/proc/{init}").exists())
        guest.server.start().wait_ready()
        guest.server.lxc("delete", "--force", guest.name)
    within(5, "the container's bridge port is removed", lambda: len(ports()) == before)
