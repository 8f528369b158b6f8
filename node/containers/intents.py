"""Notes of work on the data of containers that was begun: a daemon that falls meanwhile leaves them, and the next one
finishes or undoes what they say (node/DESIGN.md, "Notes and intents").

Owns their form; who does the work also ends it."""

from typing import Literal

import msgspec

from lxdnode.node.containers.records import CONTAINERS, Container, expand
from lxdnode.node.durable import Notes
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View

VOLUMES, SHIFTS, CHECKPOINTS, SNAPSHOTS, MOVES = "containers", "owners", "checkpoints", "snapshots", "moves"
"""The kinds of notes. All but those of snapshots bear the id of their container."""


class VolumeWork(msgspec.Struct):
    """`create`, `resize` or `rename` (to `new`) of a container's volume. `snapshots`: those that are made along."""

    work: str
    pool: str
    name: str
    new: str = ""
    snapshots: tuple[str, ...] = ()


class Checkpoint(msgspec.Struct):
    """A state of processes that is being written. `ends`: all of it is on the disk, and the container ends next.
    `folder`: where it lies, if that is not beside the container's files; it never stays there."""

    ends: bool = False
    folder: str = ""


class SnapshotWork(msgspec.Struct):
    """Work on the volumes of a snapshot, by its id. `names`: the old and the new one of a rename. `runs`: the container
    of a restore is to start again; `start`: its files are as before or back, and that is left. `stateful`: it starts
    with the processes of the snapshot."""

    work: Literal["rename", "restore", "start"]
    container: str
    names: tuple[str, str] = ("", "")
    runs: bool = False
    stateful: bool = False


class Move(msgspec.Struct):
    """Data of a container that are here, and that go when it is another member's in the end. On the `side` "take" that
    one is away, and this member alone decides how it ends. On the `side` "pool" the container stays here, and moves
    from `pool` to the pool `target`: its data go where it is not. `operation`: of whose move they came."""

    side: Literal["send", "receive", "take", "pool"]
    pool: str
    name: str
    snapshots: list[str]
    backups: list[str] = []
    target: str = ""
    operation: str = ""


def unfinished(notes: Notes) -> set[str]:
    """The ids of the containers with which a daemon of before has begun something that is not finished."""
    begun = {id for kind in (CHECKPOINTS, VOLUMES, MOVES, SHIFTS) for id in notes.names(kind)}
    return begun | {intent.container for _, intent in notes.all(SNAPSHOTS, SnapshotWork)}


def forget_taken(notes: Notes, view: View, member: int) -> None:
    """Drops the work on containers that another member has taken over while this one was away: their files have gone on
    since. Moves and checkpoints stay, as their data lie on this host."""
    begun = [(kind, id, id) for kind in (VOLUMES, SHIFTS) for id in notes.names(kind)]
    begun += [(SNAPSHOTS, id, intent.container) for id, intent in notes.all(SNAPSHOTS, SnapshotWork)]
    for kind, name, id in begun:
        if (container := view.get(CONTAINERS, id)) is not None and container.member != member:
            notes.delete(kind, name, durably=True)


def check_name_unused(notes: Notes, id: str, pool: str, name: str) -> None:
    """NodeError when work on another container may still remove the volume of a name that the documents
    have freed. The caller puts its own note before it waits."""
    for other in {*notes.names(VOLUMES), *notes.names(MOVES)}:
        work, move = notes.get(VOLUMES, other, VolumeWork), notes.get(MOVES, other, Move)
        used = [(work.pool, work.name), (work.pool, work.new)] if work else []
        used += [(move.pool, move.name), (move.target, move.name)] if move else []
        if other != id and (pool, name) in used:
            raise NodeError(f"Name '{name}' is in use by unfinished work on another container: try again later")


def check_owners(notes: Notes, id: str) -> None:
    """NodeError while a shift of a container's files is unfinished; for who holds it. Only the note knows that they are
    not as the document says: no copy would have it, and no other member."""
    if id in notes.names(SHIFTS):
        raise NodeError(
            "The owners of the container's files are half changed: start it, which finishes that, or restore a snapshot"
        )


def current(node: Node, id: str) -> Container:
    """Return the record of a container after its lock was acquired. The previous holder may have changed it.

    Raises:
        NotFound: The container has been deleted.
        NodeError: The container is on another member now.
    """
    container = expand(node.store.view(), id).container
    if container.member != node.member:
        raise NodeError(f"Container '{container.name}' has just moved to another member. Repeat the command")
    return container


def readable(node: Node, id: str) -> Container:
    """Like `current`, for a caller that copies the container's files: also refuse an unfinished ID shift."""
    check_owners(node.notes, id)
    return current(node, id)


def check_finished(notes: Notes, id: str) -> None:
    """Unavailable for a container whose files may be half of something, which takes a quorum to finish."""
    if id in unfinished(notes):
        raise Unavailable(
            "The daemon ended while it worked on this container, which can start once a majority of the cluster is "
            "there and that work is finished: start the other members"
        )
