"""Whether the kernel maps the owners of a file system is remembered. A wrong no gives containers plain mounts of btrfs,
shifts their files, and keeps them from sharing volumes."""

import sys
from pathlib import Path

import pytest

from tests.harness.namespaces import run

_BEGIN = """\
import os, subprocess, sys
from pathlib import Path
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.idmap import can_map
place = Path(sys.argv[1])
def mount(kind):
    subprocess.run(["mount", "-t", kind, kind, place], check=True)
"""
_USED_UP = """\
mount("tmpfs")
limit = Path(f"/proc/sys/user/max_{sys.argv[2]}_namespaces")
limit.write_text("0")
try:
    print(can_map(place))
except DriverError:
    print("unknown")
limit.write_text("100")
print(can_map(place))
"""
_REPLACED = """\
mount("ramfs")
print(can_map(place))
subprocess.run(["umount", place], check=True)
mount("tmpfs")
print(can_map(place))
"""


def answers(program: str, *words: str) -> list[str]:
    """In a user namespace, which has limits of its own."""
    return run("unshare", "--map-root-user", "--mount", sys.executable, "-c", _BEGIN + program, *words).split()


@pytest.mark.parametrize("kind", ["user", "mnt"])
def test_namespaces_that_are_used_up_are_no_answer(tmp_path: Path, kind: str) -> None:
    """Root in any container can use up those of the host for a moment."""
    assert answers(_USED_UP, str(tmp_path), kind) == ["unknown", "True"]


def test_the_answer_does_not_pass_to_a_file_system_that_gets_the_same_number(tmp_path: Path) -> None:
    """Subvolumes of btrfs, datasets of ZFS and others without a disk take the first one that is free."""
    assert answers(_REPLACED, str(tmp_path)) == ["False", "True"]
