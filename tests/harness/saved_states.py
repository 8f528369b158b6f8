"""Run a cluster on the state directories that a release has saved in tests/saved_states, and compare its responses."""

import fcntl
import json
import os
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from lxdnode.drivers.fence.control import Fence
from lxdnode.node.exports.format import read_index
from lxdnode.node.storage import volume_backup_format
from scripts.lib.busybox import find_busybox
from tests.harness.daemons import Cluster, Daemon
from tests.harness.servers import PREFIX

SAVED_STATES = Path(__file__).parents[1] / "saved_states"
SUFFIX = ".tar.xz"
VERSIONS = sorted(path.name.removesuffix(SUFFIX) for path in SAVED_STATES.glob(f"*{SUFFIX}"))
ROOT = Path("/var/lib/lxd-node-saved-state")
"""Where every saved cluster runs. A state directory cannot be moved, because its records and links have its path."""
RESPONSES = "responses.json"
"""The file in an archive that has the `metadata` of the API's responses, by URL."""
INVITATION = "invitation"
"""The file in an archive that has the token of an unused invitation."""
RUNNING = "running"
"""The directory in an archive with copies of the files that a state directory has only while its instances run."""
EXPORT_INDEXES = "export-indexes.json"
"""The file in an archive that has the result of `read_export_indexes`, as the release returned it."""


@contextmanager
def stopped_cluster() -> Iterator[Cluster]:
    """Yield three members that have not been started, in an empty `ROOT`. Other test runs wait until the block ends."""
    with open(f"/run/{ROOT.name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        cluster = Cluster(ROOT, 3, PREFIX + "v")
        _remove(cluster)  # A run that was killed leaves its daemons and files behind.
        ROOT.mkdir()
        ROOT.chmod(0o711)
        try:
            yield cluster
        finally:
            _remove(cluster)


def _remove(cluster: Cluster) -> None:
    cluster.stop()
    for member in cluster.members:
        Fence(member.directory).stop()
        shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)
    if os.path.lexists(ROOT):
        shutil.rmtree(ROOT)


def start_with_busybox(api: Daemon, name: str) -> None:
    """Copy this host's busybox into an instance, and start the instance. The archives contain no programs."""
    url = f"/1.0/instances/{name}"
    api.call("POST", f"{url}/files?path=/bin/busybox", find_busybox().read_bytes(), {"X-LXD-mode": "0755"})
    api.put(f"{url}/state", {"action": "start"})


def read_export_indexes(root: Path) -> dict[str, Any]:
    """Return the fields that the current code reads from the `index.yaml` of each export in an unpacked archive."""
    indexes = {}
    for export in sorted(root.glob("m1/backups/*")):
        with tarfile.open(export) as tarball:
            file = tarball.extractfile("backup/index.yaml")
            assert file is not None
            decode = volume_backup_format.decode if export.name.startswith("volume-") else read_index
            indexes[export.name] = json.loads(msgspec.json.encode(decode(file.read())))
    return indexes


def differences(saved: Any, current: Any, path: str) -> Iterator[str]:
    """Describe each value of a saved JSON response that the current response lacks or has changed.

    An object may have gained fields, because the API grows. A list must have the same items in the same order.
    """
    if isinstance(saved, dict) and isinstance(current, dict):
        for key, value in saved.items():
            if key in current:
                yield from differences(value, current[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(saved, list) and isinstance(current, list) and len(saved) == len(current):
        for index, (before, after) in enumerate(zip(saved, current, strict=True)):
            yield from differences(before, after, f"{path}[{index}]")
    elif saved != current:
        yield f"{path} was {saved!r}, and is {current!r}"
