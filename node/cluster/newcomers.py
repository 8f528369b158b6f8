"""Members that have joined while this one was away. One of them may lead, and only the leader sends the log from which
this one would learn its key.

Owns whom this member asks for such keys, and whom it believes; they open streams of Raft and nothing else."""

from contextlib import suppress

import msgspec
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.members import rules
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View
from lxdnode.raft.log import Log

PATH = "/internal/cluster/keys"
_PATIENCE = 2.0
"""Seconds that the members have to answer."""
_PAUSE = 1.0
"""Seconds between two rounds of asking: any stranger can show an unknown key."""
_BELIEVED = 6.0
"""Seconds for which an answer counts. A leader dials again sooner."""


class Keys(msgspec.Struct, frozen=True):
    """What a member's documents say: the numbers of the members by their fingerprints, and who was removed."""

    numbers: dict[str, int]
    removed: list[int]


def keys_in(view: View) -> Keys:
    """For a member that asks."""
    removed = [member.number for _id, member in view.all(MEMBERS) if member.phase == "removed"]
    return Keys({member.fingerprint: member.number for member in rules.members(view)}, removed)


def believed(answers: dict[int, Keys]) -> dict[str, int]:
    """The keys in the answers, by member, without those that come from or belong to one whom any says was removed."""
    removed = {number for answer in answers.values() for number in answer.removed}
    told = (item for number, answer in answers.items() if number not in removed for item in answer.numbers.items())
    return {key: number for key, number in told if number not in removed}


class Newcomers:
    """Asks when somebody unknown dials this member while it has no leader, and until it knows who was let in."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._numbers: dict[str, int] = {}
        self._until = 0.0
        self._wanted = trio.Event()

    def number_of(self, fingerprint: str) -> int:
        """That of the member without a document here whose key it is, as others have said. 0 when they have not: they
        are asked then, for its next try."""
        if self._node.log.status().leader is not None:
            return 0
        if (number := self._told(fingerprint)) and rules.find_member(self._node.store.view(), number) is None:
            return number
        self._wanted.set()
        return 0

    async def until_disowned(self, fingerprint: str, number: int) -> None:
        """Returns when nobody says any more that a key is that member's, unless the documents here have come to say it.
        Who has said it may have been removed, and nobody would ever call a number removed that it has made up."""
        while self._node.trust.member_of(fingerprint) != number:
            if self._told(fingerprint) != number:
                return
            self._wanted.set()
            await trio.sleep(_PAUSE)
        await trio.sleep_forever()

    def _told(self, fingerprint: str) -> int:
        return self._numbers.get(fingerprint, 0) if trio.current_time() < self._until else 0

    async def ask_when_wanted(self, own: Log) -> None:
        """Runs until cancelled."""
        try:
            while True:
                await self._wanted.wait()
                self._wanted = trio.Event()
                answers = await self._ask_all(own)
                self._numbers = believed({number: keys for number, keys in answers.items() if not own.doubts(number)})
                self._until = trio.current_time() + _BELIEVED
                await trio.sleep(_PAUSE)
        finally:
            self._numbers = {}  # The next log may be that of another cluster.

    async def _ask_all(self, own: Log) -> dict[int, Keys]:
        answers: dict[int, Keys] = {}

        async def ask(number: int) -> None:
            with suppress(NodeError, msgspec.ValidationError):  # It is away, or of a version that does not tell.
                answer = await self._node.peers.request(number, "GET", PATH)
                answers[number] = msgspec.convert(answer.metadata(), Keys)

        with trio.move_on_after(_PATIENCE):
            async with trio.open_nursery() as nursery:
                for member in rules.members(self._node.store.view()):
                    if member.number != self._node.member and not own.doubts(member.number):
                        nursery.start_soon(ask, member.number)
        return answers
