"""All fakes that the `dir` and btrfs drivers need. They also work in an ordinary event loop, for conformance tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.chaos.simulation import disk
from tests.harness.chaos.simulation.fakes import btrfs, programs, transfers
from tests.harness.chaos.simulation.fakes.patches import Patches


def install(patches: Patches) -> None:
    for module in (btrfs, programs, transfers):
        module.install(patches)


@contextmanager
def fake_storage(directory: Path) -> Iterator[None]:
    """Use the fakes during the block, for pools in an empty directory. No process can be started meanwhile."""
    disk.mount_tmpfs(directory, "size=1g")
    try:
        with pytest.MonkeyPatch.context() as monkeypatch:
            patches = Patches(monkeypatch)
            install(patches)
            patches.apply()
            yield
    finally:
        disk.unmount(directory)
