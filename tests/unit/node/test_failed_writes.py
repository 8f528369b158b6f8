"""The warning about a virtual machine that cannot write, and the announced pause of a move on a shared pool."""

import pytest

from lxdnode.node.diagnostics.vm_checks import describe_failed_write
from lxdnode.node.instances.config.vm_state_policy import describe_pause
from lxdnode.node.instances.driver.handle import FailedWrite
from lxdnode.node.records.instances import Instance

ROOT = {"type": "disk", "path": "/", "pool": "fast"}
VOLUME = {"type": "disk", "pool": "slow", "source": "data"}
FILE = {"type": "disk", "source": "/srv/disk"}


@pytest.mark.parametrize(
    ("disk", "error", "cause", "remedy"),
    [
        (ROOT, "No space left on device", 'no space left for its root volume in storage pool "fast"', "Free up"),
        (ROOT, "Disk quota exceeded", 'a quota of its root volume in storage pool "fast"', "Raise the size"),
        (VOLUME, "Disk quota exceeded", 'a quota of volume "data" in storage pool "slow"', "Raise the quota"),
        (FILE, "No space left on device", "file system that contains /srv/disk", "Free up"),
        (VOLUME, "Input/output error", "has failed: Input/output error", 'Check storage pool "slow"'),
        (ROOT, "", "the cause is not known yet", "Check"),
    ],
)
def test_finding_names_the_storage_and_the_cause(disk: dict[str, str], error: str, cause: str, remedy: str) -> None:
    finding = describe_failed_write(Instance(name="v1", member=1, pool="fast"), disk, FailedWrite("d", error))
    assert cause in finding.message
    assert finding.remedy.startswith(remedy)
    assert finding.is_outage


@pytest.mark.parametrize(
    ("memory", "estimate"),
    [("1GiB", "30 seconds for 1GiB"), ("16GiB", "337 seconds for 16GiB"), ("50%", "20 seconds per GiB")],
)
def test_pause_grows_with_the_memory(memory: str, estimate: str) -> None:
    assert estimate in describe_pause(memory)
