"""The cached probe for ID-mapped mount support must not give a false negative.

A false negative gives containers plain btrfs mounts, shifts their files and prevents volume sharing.
"""

from pathlib import Path

import pytest

from tests.harness.namespaces import run
from tests.harness.programs import isolated, python_call

pytestmark = pytest.mark.release


def answers(program: list[str]) -> list[str]:
    """Run a program in a user namespace, which has its own limits, and return the words that it prints."""
    return run("unshare", "--map-root-user", "--mount", *program).split()


@pytest.mark.parametrize("kind", ["user", "mnt"])
def test_probe_failure_from_namespace_limit_is_not_cached(tmp_path: Path, kind: str) -> None:
    """Root in any container can briefly exhaust the host's namespaces."""
    assert answers(python_call(isolated.probe_without_namespaces, str(tmp_path), kind)) == ["unknown", "True"]


def test_cached_result_does_not_apply_to_reused_device_number(tmp_path: Path) -> None:
    """btrfs subvolumes, ZFS datasets and other anonymous devices take the first free number."""
    assert answers(python_call(isolated.probe_replaced_mount, str(tmp_path))) == ["False", "True"]
