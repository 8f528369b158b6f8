"""What all parts of a member share: its store, its keys, who the others are, and who works on which object.

Refuses to know what is built on it: networks, storage, images, containers and the cluster (`parts.py`)."""

import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import trio

from lxdnode.node.durable import Notes
from lxdnode.node.members.members import Members
from lxdnode.node.members.peers import Peers
from lxdnode.node.members.rules import find_member
from lxdnode.node.members.trust import Logins, Trust
from lxdnode.node.operations.operations import Operations
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.arrears import Arrears
from lxdnode.node.store.bookmark import Bookmarker
from lxdnode.node.store.documents import Draft
from lxdnode.node.store.store import Store
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft.log import Log

_UUID = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Locks:
    """Locks of objects, in this process: what changes one on this host happens one after the other. There is one per
    id, made when it is first held and gone when nobody waits for it."""

    def __init__(self) -> None:
        self._locks: dict[str, trio.Lock] = {}
        self._holders: dict[str, str] = {}
        self._pins: list[tuple[str, str]] = []

    @asynccontextmanager
    async def hold(self, id: str, what: str) -> AsyncIterator[None]:
        """Holds the lock of an object while the block runs; `what` names the work (`start`) to those who ask."""
        lock = self._locks.setdefault(id, trio.Lock())
        try:
            async with lock:
                self._holders[id] = what
                try:
                    yield
                finally:
                    del self._holders[id]
        finally:
            if not lock.locked() and not lock.statistics().tasks_waiting:
                self._locks.pop(id, None)

    @contextmanager
    def pin(self, id: str, what: str) -> Iterator[None]:
        """Record that work reads an object's data without holding its lock. Several pins can exist at once."""
        self._pins.append((id, what))
        try:
            yield
        finally:
            self._pins.remove((id, what))

    def pinned_by(self, id: str) -> str | None:
        """Return the name of the work that has pinned an object, or None."""
        return next((what for pinned, what in self._pins if pinned == id), None)

    @property
    def is_any_object_held(self) -> bool:
        """Whether a container or volume is worked on: their ids are UUIDs, those of all else are names."""
        return any(_UUID.fullmatch(id) for id in self._holders)

    @property
    def held(self) -> dict[str, str]:
        """What is held, and by which work."""
        return dict(self._holders)

    def holder(self, id: str) -> str | None:
        """The work that holds the lock of an object, or None."""
        return self._holders.get(id)


@dataclass
class Node:
    """`own` is the key pair that this member shows as a client, `shown` the one that its servers show (the cluster's,
    once it is in one). `ready` is set once containers may be made and changed, `shutdown` when the host goes down."""

    directory: Path
    store: Store
    own: KeyPair
    shown: KeyPair
    operations: Operations
    locks: Locks = field(default_factory=Locks)
    arrears: Arrears = field(default_factory=Arrears)
    ready: trio.Event = field(default_factory=trio.Event)
    shutdown: trio.Event = field(default_factory=trio.Event)

    @property
    def log(self) -> Log:
        """The log that the store writes to; it is another one after a join."""
        return self.store.log

    @property
    def member(self) -> int:
        """The number of this member."""
        return self.store.member

    @cached_property
    def settings(self) -> Settings:
        """The settings in force."""
        return Settings(self.store)

    @cached_property
    def members(self) -> Members:
        """Who leads, and who can be reached."""
        return Members(self.store, self.settings)

    @cached_property
    def trust(self) -> Trust:
        """The judge of callers."""
        return Trust(self.store, self.settings, self.logins)

    @cached_property
    def authority(self) -> str | None:
        """The CA of PKI mode (PEM) as it was at the daemon's start, when there is one (spec/security.md 5)."""
        paths = (self.directory / name for name in ("server.ca", "cluster.ca"))
        return next((path.read_text() for path in paths if path.exists()), None)

    @cached_property
    def logins(self) -> Logins:
        """The logins of clients by an identity server."""
        return Logins(self.store, self.settings)

    @cached_property
    def peers(self) -> Peers:
        """Connections to the other members."""
        return Peers(self.directory, self.store)

    @cached_property
    def notes(self) -> Notes:
        """Durable facts of this host alone."""
        return Notes(self.directory / "notes", self.bookmark.move_now)

    @cached_property
    def bookmark(self) -> Bookmarker:
        """To be moved before this host is changed by the documents, unless a note is written for that."""
        return Bookmarker(self.directory, self.store)

    def become(self, log: Log, member: int) -> None:
        """Goes on with another log as the store, under the number that this server has there."""
        self.store.log, self.store.member = log, member
        found = find_member(self.store.view(), member)
        self.operations.belong_to(member, found.incarnation if found else 0)

    async def forget(self, rule: Callable[[Draft], None], request: str) -> None:
        """Commits a rule that deletes the documents of what has gone from this host. After Unavailable it follows as
        soon as it can."""
        await self.forget_in_pieces([rule], request)

    async def forget_in_pieces(self, rules: Sequence[Callable[[Draft], None]], request: str) -> None:
        """The same for rules that each take a transaction. After Unavailable all of them follow, in their order."""

        async def commit(author: str) -> None:
            for rule in rules:
                await self.store.transact(rule, author=author, request=request)

        await self.arrears.do(commit, f"member:{self.member}")

    async def until_ready(self) -> None:
        """Returns once containers may be made and changed, soon after the daemon's start. Unavailable while others are
        missing for that."""
        if not self.ready.is_set():
            self.store.check_quorum()
            await self.ready.wait()
