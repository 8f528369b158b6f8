"""The cached probe for ID-mapped mount support must not give a false negative.

A false negative gives containers plain btrfs mounts, shifts their files and prevents volume sharing.
"""

import sys
from pathlib import Path

import pytest

from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

_BEGIN = """\
import os, subprocess, sys
from pathlib import Path
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.idmap import supports_idmapped_mount
place = Path(sys.argv[1])
def mount(kind):
    subprocess.run(["mount", "-t", kind, kind, place], check=True)
"""
_USED_UP = """\
mount("tmpfs")
limit = Path(f"/proc/sys/user/max_{sys.argv[2]}_namespaces")
limit.write_text("0")
try:
    print(supports_idmapped_mount(place))
except DriverError:
    print("unknown")
limit.write_text("100")
print(supports_idmapped_mount(place))
"""
_REPLACED = """\
mount("ramfs")
print(supports_idmapped_mount(place))
subprocess.run(["umount", place], check=True)
mount("tmpfs")
print(supports_idmapped_mount(place))
"""


def answers(program: str, *arguments: str) -> list[str]:
    """Run a program in a user namespace, which has its own limits, and return the words that it prints."""
    return run("unshare", "--map-root-user", "--mount", sys.executable, "-c", _BEGIN + program, *arguments).split()


@pytest.mark.parametrize("kind", ["user", "mnt"])
def test_probe_failure_from_namespace_limit_is_not_cached(tmp_path: Path, kind: str) -> None:
    """Root in any container can briefly exhaust the host's namespaces."""
    assert answers(_USED_UP, str(tmp_path), kind) == ["unknown", "True"]


def test_cached_result_does_not_apply_to_reused_device_number(tmp_path: Path) -> None:
    """btrfs subvolumes, ZFS datasets and other anonymous devices take the first free number."""
    assert answers(_REPLACED, str(tmp_path)) == ["False", "True"]
