"""A counting container that shows whether CRIU preserved its processes."""

import subprocess
from typing import Any

import pytest

from tests.harness.daemons import Daemon, within


def can_checkpoint(*feature: str) -> bool:
    """Return whether CRIU is installed and `criu check` passes with the given arguments."""
    try:
        return subprocess.run(["criu", "check", *feature], capture_output=True, timeout=60).returncode == 0
    except FileNotFoundError:
        return False


HAS_CRIU = can_checkpoint()
requires_criu = pytest.mark.skipif(not HAS_CRIU, reason="CRIU is missing or fails `criu check`")
requires_dirty_tracking = pytest.mark.skipif(
    not HAS_CRIU or not can_checkpoint("--feature", "mem_dirty_track"),
    reason="this kernel has no dirty memory tracking for CRIU",
)
_INIT = b"""#!/bin/sh
ip link set lo up
httpd -f -p 7000 -h /root &
sh -c 'sleep 0.1 & exec sleep 1000000' &
exec 3>> /root/all
memory=$(head -c 4000000 /dev/zero | tr '\\0' x)
n=0
while :; do n=$((n+1)); echo $n >&3; echo $n > /root/new; mv /root/new /root/count; sleep 0.2; done
"""


class Counter:
    """A container whose init increments a counter in memory.

    Init writes each value to /root/count and appends it to /root/all, which it keeps open. /root is served on port
    7000, 4 MB of memory never change, and one process is a zombie. The workload is init because CRIU cannot dump an
    exec'd process, whose session is outside the container.
    """

    def __init__(self, api: Daemon, name: str) -> None:
        self.api = api
        self.url = f"/1.0/containers/{name}"
        self.state = api.directory / "containers" / name / "state"

    def start(self) -> None:
        """Install the counting init and start the container."""
        self.api.call("POST", f"{self.url}/files?path=/sbin/init", _INIT, {"X-LXD-mode": "0755"})
        self.change("start")
        within(60, "the counter is running", lambda: self.count() > 3)

    def change(self, action: str, **fields: Any) -> None:
        self.api.call("PUT", f"{self.url}/state", {"action": action} | fields, timeout=300)

    def run(self, line: str) -> int:
        """Run a shell command in the container and return its exit status."""
        done = self.api.post(f"{self.url}/exec", {"command": ["sh", "-c", line]})
        status: int = done["metadata"]["return"]
        return status

    def count(self) -> int:
        """Return the current counter value."""
        status, _headers, body = self.api.request("GET", f"{self.url}/files?path=/root/count")
        return int(body) if status == 200 else 0

    def wait_until_past(self, number: int) -> None:
        """Wait until the counter exceeds `number`."""
        within(30, f"the counter exceeds {number}", lambda: number < self.count())

    def status_and_stateful(self) -> tuple[str, bool]:
        result = self.api.get(self.url)
        return result["status"], result["stateful"]
