"""Patches for the takeover of an instance."""

from lxdnode.node.failover.diverged import DivergedData
from tests.harness.programs.steps import held


def hold_before_fetch() -> None:
    """Wait after a takeover's commit while the flag `fetch` exists, so that the old member can return."""
    DivergedData.find_newer = held(DivergedData.find_newer, "fetch")
