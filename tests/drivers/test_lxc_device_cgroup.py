"""Device rules on cgroup v2."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.cgroup import detect
from lxdnode.drivers.lxc.device_cgroup import restrict

UNIFIED = detect().unified


@pytest.fixture
def group() -> Iterator[Path]:
    assert UNIFIED is not None
    created = UNIFIED / "lxdn-nodes"
    created.mkdir()
    yield created
    created.rmdir()


@pytest.mark.skipif(UNIFIED is None, reason="this host has no cgroup v2 hierarchy")
def test_only_allowed_devices_can_be_used(group: Path, tmp_path: Path) -> None:
    def can(line: str) -> bool:
        arguments = ("sh", "-c", f"echo $$ > {group}/cgroup.procs && {line}")
        return subprocess.run(arguments, capture_output=True).returncode == 0

    restrict(str(group), ["c *:* m", "c 1:5 r", "c 1:3 rwm", "c 136:* rwm"])
    assert can("head -c 1 /dev/zero") and can("echo > /dev/null")
    assert not can("echo > /dev/zero")
    assert not can("head -c 1 /dev/urandom")
    assert can(f"mknod {tmp_path}/node c 10 237") and not can(f": < {tmp_path}/node")
    assert not can(f"mknod {tmp_path}/disk b 7 0")
