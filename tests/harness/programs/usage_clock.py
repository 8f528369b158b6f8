"""A patch that speeds up the usage history."""

from lxdnode.node.metrics import usage_file, usage_history


def minute_per_second() -> None:
    """Make each minute of the history last a second. Its week is then almost three hours long."""
    for module in (usage_file, usage_history):
        vars(module).update(SLOT_SECONDS=1)
