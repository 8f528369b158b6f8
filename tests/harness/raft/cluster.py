"""An in-process Raft cluster with real files and threads, connected by in-memory streams."""

import uuid
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio
import trio.testing

from lxdnode.raft.errors import HandshakeRejected
from lxdnode.raft.fsm.transaction import Members, Put, Transaction, encode
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.transport import Dial
from tests.harness.daemons import scaled_timeout
from tests.harness.raft.transactions import member_put

CLUSTER = "test"


def change(log: RaftNode | None, *writes: Put, **fields: object) -> Transaction:
    born = log.state.index if log else 0
    identity = str(uuid.uuid4())
    created = Transaction(id=identity, born=born, level=1, author="", at=0.0, member=1, request="", writes=writes)
    return msgspec.structs.replace(created, **fields)


def put(name: str, value: bytes = b"value") -> Put:
    return Put("t", "", name, value)


async def within(seconds: float, holds: Callable[[], bool]) -> None:
    with trio.fail_after(scaled_timeout(seconds)):
        while not holds():  # noqa: ASYNC110 - a condition that nothing signals
            await trio.sleep(0.01)


class Cluster:
    """Raft members in one process. `cut` isolates a member until it is removed from `isolated`."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.directory = folder
        self.nursery = nursery
        self.logs: dict[int, RaftNode] = {}
        self.scopes: dict[int, trio.CancelScope] = {}
        self._ended: dict[int, trio.Event] = {}
        self.isolated: set[int] = set()
        self.not_listening: set[int] = set()  # Members that refuse incoming connections.

    def dial(self, own: int) -> Dial:
        async def dial(member: int) -> trio.abc.Stream:
            if member not in self.scopes.keys() - self.not_listening or {own, member} & self.isolated:
                raise OSError("no route")
            ours, theirs = trio.testing.memory_stream_pair()
            self.nursery.start_soon(self._accept, member, own, theirs)
            return ours

        return dial

    async def _accept(self, member: int, dialler: int, stream: trio.abc.Stream) -> None:
        try:
            await self.logs[member].serve(stream, dialler)
        except (OSError, trio.BrokenResourceError, HandshakeRejected):
            await trio.aclose_forcefully(stream)

    async def bootstrap(self, count: int, spares: int = 0) -> None:
        members = Members(tuple(range(1, count + 1)), tuple(range(count + 1, count + spares + 1)))
        puts = [member_put(number, voter=number in members.voters) for number in members.all]
        initial = encode(change(None, *puts))
        for number in members.voters + members.learners:
            disk = Directory(self.directory / str(number))
            wal.create(disk, Identity(CLUSTER, 1, number), members, initial)
            disk.close()
            await self.start(number)
        await within(30, lambda: self.leader is not None)

    async def start(self, number: int) -> RaftNode:
        if number in self._ended.keys() - self.scopes.keys():  # `stop` does not wait for the directory's lock.
            await self._ended[number].wait()
        return await self.add(RaftNode.open(self.directory / str(number), self.dial(number)))

    async def add(self, log: RaftNode) -> RaftNode:
        number = log.identity.member
        self.logs[number] = log
        ended = trio.Event()
        self._ended[number] = ended

        async def run(task_status: trio.TaskStatus[None]) -> None:
            with trio.CancelScope() as self.scopes[number]:
                await log.run(task_status)
            ended.set()

        await self.nursery.start(run)
        return log

    def stop(self, number: int) -> None:
        self.scopes.pop(number).cancel()

    def cut(self, number: int) -> None:
        self.isolated.add(number)
        for log in self.logs.values():
            for member, link in list(log._transport._links.items()):
                if number in (log.identity.member, member):
                    link.scope.cancel()

    @property
    def leader(self) -> RaftNode | None:
        return next((self.logs[number] for number in self.scopes if self.logs[number].is_leader), None)

    @property
    def follower(self) -> RaftNode:
        return next(self.logs[number] for number in self.scopes if not self.logs[number].is_leader)
