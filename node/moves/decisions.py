"""Decide how an instance moves, and what ends a move on each side. The functions are pure."""

from enum import Enum, auto

from lxdnode.node.instances.intents import MoveIntent
from lxdnode.node.records.failover import FAILING_OVER
from lxdnode.node.records.instances import Instance


class Method(Enum):
    """How an instance moves to another member."""

    REFUSED = auto()
    STOPPED = auto()
    """The instance is stopped already, and its files are sent in one pass."""
    RESTART = auto()
    """Most files are sent while the instance runs. The instance is stopped for the last pass."""
    CHECKPOINT = auto()
    """Most files are sent while the instance runs. Its processes are then saved, and restored on the target."""
    CHECKPOINT_OR_RESTART = auto()
    """The instance moves live with a checkpoint if its processes can be saved, and is restarted otherwise."""
    STREAM = auto()
    """The instance's driver sends the disks and the memory while the instance runs."""

    @property
    def has_checkpoint(self) -> bool:
        """Whether a checkpoint is sent with the files."""
        return self in (Method.CHECKPOINT, Method.CHECKPOINT_OR_RESTART)


def how_to_move(
    *, is_running: bool, is_shared: bool, wants_live: bool, may_stop: bool, can_stream: bool
) -> tuple[Method, str]:
    """Return how an instance moves, and why.

    Args:
        is_shared: Its root volume is in a shared pool.
        wants_live: The caller wants its processes to move with it.
        may_stop: The caller lets it be stopped, and starts it again.
        can_stream: Its driver has a live migration of its own.
    """
    if not is_running:
        return Method.STOPPED, "it is stopped"
    if not (wants_live or may_stop):
        return Method.REFUSED, "it is running, and must neither be stopped nor move live"
    if is_shared:
        return Method.REFUSED, "its processes keep the shared volume busy, which the target needs"
    if not wants_live:
        return Method.RESTART, "it is running, and may be stopped"
    if can_stream:
        return Method.STREAM, "its driver can migrate it live"
    if may_stop:
        return Method.CHECKPOINT_OR_RESTART, "it should move live, but may be stopped"
    return Method.CHECKPOINT, "it must move live"


class Ending(Enum):
    """What a member does to end its part in a move."""

    WAIT = auto()
    """The member keeps all of the instance's data, because the move may still be committed."""
    KEEP = auto()
    """The member owns the instance, and resumes the instance if it was frozen for the move."""
    REMOVE = auto()
    """The instance belongs elsewhere, so the member stops it and deletes the local volumes that are safe to delete."""
    KEEP_OLD_POOL = auto()
    """A move between pools was rolled back, so the member deletes the copy in the new pool."""
    KEEP_NEW_POOL = auto()
    """A move between pools was committed, so the member deletes the copy in the old pool."""
    KEEP_BOTH_POOLS = auto()
    FORGET = auto()
    """The member does nothing, because a failover has brought the instance back since the move."""


def what_ends_move(intent: MoveIntent, instance: Instance | None, *, is_here: bool) -> tuple[Ending, str]:
    """Return how a member must clean up after an instance's move, and why.

    Args:
        instance: The instance's record, or None if it has none.
        is_here: It belongs to this member. On the source, only the transaction of the rollback can tell that.
    """
    if instance is None:
        if intent.side == "pool":
            return Ending.KEEP_BOTH_POOLS, "the instance has no record, so either copy could be the valid one"
        return Ending.REMOVE, "the instance no longer exists"
    if is_here and instance.operation == FAILING_OVER and intent.side != "receive":
        return Ending.FORGET, "the instance is failing over to this member"
    if intent.side == "pool":
        if instance.pool == intent.pool:
            return Ending.KEEP_OLD_POOL, "the move was rolled back"
        return Ending.KEEP_NEW_POOL, "the move has committed"
    if intent.side != "send" and instance.phase == "moving":
        if is_here or intent.operation in ("", instance.operation):
            return Ending.WAIT, "the instance's move to another member is still in progress"
        return Ending.REMOVE, "a later move has replaced this one"
    if is_here:
        return Ending.KEEP, "the instance belongs to this member"
    return Ending.REMOVE, "the instance belongs to another member"
