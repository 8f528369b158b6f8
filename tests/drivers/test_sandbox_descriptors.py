"""Starting a sandboxed command does not take time in proportion to the daemon's descriptors."""

from itertools import pairwise
from pathlib import Path

from lxdnode.drivers import sandbox


def test_passed_descriptors_are_not_adjacent(tmp_path: Path) -> None:
    """Python 3.11 calls close_range(2) on the empty range between two, and then falls back to listing /proc."""
    with sandbox._sandbox_command({"/a": tmp_path, "/b": tmp_path}, {"/c": tmp_path}, b"", False) as (_, descriptors):
        assert len(descriptors) == 5
        assert all(higher - lower > 1 for lower, higher in pairwise(sorted(descriptors)))
