"""Container root tries to fill the host's disks or to slow down the daemon."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import devlxd_client as inside
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import Daemon

pytestmark = pytest.mark.slow

SIZE = 50 << 20
LISTENER = """
import socket, sys, time
own = socket.socket(socket.AF_UNIX)
own.connect(sys.argv[1])
key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\\r\\nSec-WebSocket-Version: 13"
upgrade = f"Host: x\\r\\nConnection: Upgrade\\r\\nUpgrade: websocket\\r\\n{key}"
own.sendall(f"GET /1.0/events HTTP/1.1\\r\\n{upgrade}\\r\\n\\r\\n".encode())
time.sleep(0.3)
"""
"""Script that requests events and disconnects without reading the response."""


@pytest.fixture
def limited(server: Daemon, fingerprint: str) -> Iterator[Guest]:
    """A running container with a root volume and a custom volume, both on btrfs and limited to `SIZE`."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("storage", "volume", "create", "fast", "data", f"size={SIZE}")
    server.lxc("init", fingerprint, "greedy", "--storage", "fast")
    server.lxc("config", "device", "set", "greedy", "root", "size", str(SIZE))
    server.lxc("storage", "volume", "attach", "fast", "data", "greedy", "/data")
    guest = Guest(server, "greedy")
    guest.power("start")
    yield guest
    server.lxc("delete", "--force", "greedy")
    server.lxc("storage", "volume", "delete", "fast", "data")
    server.lxc("storage", "delete", "fast")


def _install_tools(guest: Guest, *programs: str) -> None:
    """Copy host programs into the container as `/tools/NAME`."""
    for program in programs:
        path = shutil.which(program)
        assert path is not None
        info = subprocess.check_output(["ldd", path], text=True)
        needed = [word for word in info.split() if word.startswith("/")]
        for file in (path, *needed):
            name = "loader" if "/ld-" in file else Path(file).name
            url = f"{guest.url}/files?path=/tools/lib/{name}"
            guest.server.call("POST", url, Path(file).read_bytes(), {"X-LXD-mode": "0755"})
        script = f'#!/bin/sh\nexec /tools/lib/loader --library-path /tools/lib /tools/lib/{Path(path).name} "$@"\n'
        guest.server.call("POST", f"{guest.url}/files?path=/tools/{program}", script.encode(), {"X-LXD-mode": "0755"})


@pytest.mark.release
def test_reflinked_data_counts_toward_both_quotas(limited: Guest) -> None:
    assert limited.run("mkdir -p /tools/lib")[0] == 0
    _install_tools(limited, "cp")
    script = """
        for i in 1 2 3 4; do
            dd if=/dev/urandom of=/root/$i bs=1M count=30 && /tools/cp --reflink=always /root/$i /data/$i; sync
        done"""
    assert "Disk quota exceeded" in limited.run(script)[1]
    assert int(limited.run("du -sk /data")[1].split()[0]) << 10 <= SIZE


def test_subvolume_cannot_bypass_quota(limited: Guest) -> None:
    assert limited.run("mkdir -p /tools/lib")[0] == 0
    _install_tools(limited, "btrfs")
    for command in ("subvolume create /root/more", "subvolume snapshot /data /data/more"):
        status, info = limited.run(f"/tools/btrfs {command}")
        assert status and "Inappropriate ioctl" in info


@pytest.mark.release
def test_aborted_devlxd_connection_is_not_logged(guest: Guest) -> None:
    guest.power("start")
    init = Path(f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}")
    root, directory = init.stat().st_uid, init / "root/dev/lxd"
    subprocess.run(
        ["/usr/bin/python3", "-c", LISTENER, "sock"], user=root, group=root, extra_groups=[], cwd=directory, check=True
    )
    time.sleep(0.5)
    assert "devlxd request failed" not in guest.server.output()


@pytest.mark.release
def test_invalid_devlxd_host_header_is_not_logged(guest: Guest) -> None:
    """Regression: each such request logged a 2 kB traceback."""
    guest.power("start")
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    head = b"GET /1.0/events HTTP/1.1\r\nHost: xn--\r\nUpgrade: websocket\r\n\r\n"
    assert inside.send(pid, Path(f"/proc/{pid}").stat().st_uid, head).startswith(b"HTTP/1.1 400")
    assert "devlxd request failed" not in guest.server.output()


@pytest.mark.release
def test_number_of_reported_addresses_is_limited(guest: Guest) -> None:
    """Container root can add 100,000 addresses in seconds, which would slow down every container listing."""
    guest.power("start")
    numbers = [f"addr add 10.1.{number >> 8}.{number & 255}/32 dev lo" for number in range(10_000)]
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    arguments = ["nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-batch", "-"]  # Container root can do the same.
    subprocess.run(arguments, input="\n".join(numbers), text=True, check=True)
    result = guest.server.get(f"{guest.url}/state")["network"]
    assert "eth0" in result and 1 < len(result["lo"]["addresses"]) < 5000
