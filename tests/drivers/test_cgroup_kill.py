"""All processes of real control groups are killed."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from lxdnode.drivers.host.cgroup import Groups, Layout, detect, freezing, remove


@contextmanager
def made(layout: Layout) -> Iterator[Groups]:
    name = f"lxdn-kill-{os.getpid()}"
    folder = freezing(layout, name)[0].parent
    folder.mkdir()
    held = os.open(folder, os.O_PATH)
    try:
        yield Groups(layout, os.getpid(), name)
    finally:
        os.close(held)
        remove(layout, [name])


def test_groups_that_have_gone_have_nothing_to_kill() -> None:
    """The monitor removes them when an init that was slow has ended after all."""
    with made(detect()) as groups:
        groups.remove([groups.name])
        groups.kill()
