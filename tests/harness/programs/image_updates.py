"""A patch that holds the steps of an application's update."""

from lxdnode.node.instances.refresh import Refreshes
from lxdnode.node.instances.snapshots.manager import Snapshots
from lxdnode.node.instances.updates.updater import Updater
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
