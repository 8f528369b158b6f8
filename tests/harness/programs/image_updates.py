"""A patch that holds the steps of an application's update."""

from lxdnode.node.application_updates.updater import Updater
from lxdnode.node.copies.refresh import Refreshes
from lxdnode.node.snapshots.manager import Snapshots
from tests.harness.programs.steps import held_once

STEPS = {
    "snapshot": (Snapshots, "create_locked"),
    "unpacked": (Refreshes, "_check_commit"),
    "replace": (Refreshes, "_commit"),
    "trial": (Updater, "_wait_until_healthy"),
    "restore": (Snapshots, "restore_stopped"),
    "record": (Updater, "record"),
}


def hold_update_steps() -> None:
    """Provide a flag for `paused_steps.at` before each of `STEPS`."""
    for flag, (owner, name) in STEPS.items():
        setattr(owner, name, held_once(getattr(owner, name), flag))
