"""The network of a container outlives it while a connection lingers there, and root inside says for how long."""

import os
import signal
from pathlib import Path

import pytest

from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest
from tests.harness.daemons import within
from tests.harness.namespaces import run

NIC = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "late0", "security.mac_filtering": "true"}
_LINGER = """
import socket, subprocess
subprocess.run("ip link set lo up".split(), check=True)
listener = socket.create_server(("127.0.0.1", 0))
near, (far, _) = socket.create_connection(listener.getsockname()), listener.accept()
subprocess.run("ip link set lo down".split(), check=True)
"""
"""Neither end hears of the other's close, so both try for some minutes."""


@pytest.mark.parametrize("has_daemon", [True, False])
def test_a_nic_that_was_plugged_leaves_its_bridge_at_the_end(guest: Guest, has_daemon: bool) -> None:
    """liblxc does not know it. It stayed without its filter, and answered under any address that root had set."""

    def ports() -> list[str]:
        return run(*host_of(guest.server).enter, *"ip -o link show master lxdbr0".split()).splitlines()

    before = len(ports())
    guest.power("start")
    guest.plug(late=NIC)
    init = int(guest.server.get(f"{guest.url}/state")["pid"])
    run("nsenter", "-t", str(init), "--user", "--net", "--", "/usr/bin/python3", "-c", _LINGER)
    if has_daemon:
        guest.power("stop")
    else:
        guest.server.kill()
        os.kill(init, signal.SIGKILL)
        within(10, "init has ended", lambda: not Path(f"/proc/{init}").exists())
        guest.server.start().wait_ready()
        guest.server.lxc("delete", "--force", guest.name)
    within(5, "the bridge has no port of it", lambda: len(ports()) == before)
