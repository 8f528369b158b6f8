"""Keep each image on `cluster.images_minimal_replica` members (doc/clustering.md, "Images").

There is no coordinator. Every member computes the same choice of members from the database and the heartbeats, and
fetches the images for which it is chosen. If two members briefly disagree, the result is a surplus copy, which is kept.
"""

import hashlib
from collections.abc import Callable

import trio

from lxdnode.node.images import db
from lxdnode.node.images.images import Images
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue
from lxdnode.node.records.images import IMAGES, PLACEMENTS
from lxdnode.node.records.members import MEMBER_SETTINGS, MEMBERS, is_witness, settings_of
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings.keys import IMAGE_COPIES
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

_WAIT = 5.0
"""Seconds that an import or deletion waits for the other members. They continue afterwards."""
_FETCH = JobKind("replicate", IMAGES.name, first_retry=2.0, last_retry=300.0)
_TRIGGERS = (IMAGES.name, PLACEMENTS.name, MEMBERS.name, MEMBER_SETTINGS.name, SETTINGS.name)


class Shortfall:
    """Computes which members should fetch an image so that the cluster has enough copies of it.

    It works on the state of the cluster at one moment.
    """

    def __init__(self, node: Node, view: View) -> None:
        self._view = view
        online = [member for member in node.members.online() if not is_witness(view, member.number)]
        self._online = {member.number for member in online}
        self._suppliers = {member.number for member in node.members.online()}
        copies = node.settings.number(IMAGE_COPIES)
        self._copies = len(online) if copies < 0 else copies

    def members(self, fingerprint: str) -> list[int]:
        """Return the IDs of the members that should fetch an image. There are none if no online member can supply it.

        Members in a failure domain with fewer copies come first, and evacuated members come last. Ties are broken by a
        hash, which spreads the images over the members.
        """
        view, chosen = self._view, list[int]()
        suppliers = self._suppliers.intersection(db.member_ids(view, fingerprint))
        holders = self._online & suppliers  # A copy on a witness does not count.

        def rank(number: int) -> tuple[bool, int, bytes]:
            settings = settings_of(view, number)
            domains = [settings_of(view, other).failure_domain for other in holders]
            tiebreaker = hashlib.sha256(f"{fingerprint} {number}".encode()).digest()
            return settings.evacuated, domains.count(settings.failure_domain), tiebreaker

        while (
            suppliers
            and len(holders) < self._copies
            and self._online - holders
            and not db.is_deleted(view, fingerprint)
        ):
            chosen.append(min(self._online - holders, key=rank))
            holders.add(chosen[-1])
        return chosen


class ImageReplicator:
    """Fetches the images of which this member should have a copy."""

    def __init__(self, node: Node, images: Images) -> None:
        self._node = node
        self._images = images
        self._wakeup = trio.Event()

    async def run(self, raft: RaftNode) -> None:
        """Fetch images whenever they, the members or the settings change, until cancelled."""
        queue = WorkQueue(self._node.tasks, "image-replication", concurrency=1)
        async with trio.open_nursery() as nursery, raft.watch(*_TRIGGERS) as changes:
            nursery.start_soon(queue.run)
            nursery.start_soon(self._request_when_needed, queue)
            async for _ in changes:
                self._wakeup.set()

    async def _request_when_needed(self, queue: WorkQueue) -> None:
        while True:
            self._wakeup = trio.Event()
            online = self._online()
            view = self._node.store.view()
            shortfall = Shortfall(self._node, view)
            async for fingerprint in Sliced(db.all_fingerprints(view)):
                if self._node.member in shortfall.members(fingerprint):
                    queue.request(_FETCH, fingerprint, self._fetch)
            for job in list(queue.errors):  # Its copy may no longer be needed, which ends its finding.
                queue.request(_FETCH, job.id, self._fetch)
            await self._wait_for_change(online)

    def _online(self) -> set[int]:
        return {member.number for member in self._node.members.online()}

    async def _wait_for_change(self, online: set[int]) -> None:
        """Wait until the database changes, or until the members that are online differ from `online`.

        Missing heartbeats cause no event, so this wakes at the earliest time at which a member could count as offline.
        """
        while not self._wakeup.is_set() and self._online() == online:
            ages = self._node.log.liveness()
            oldest = max((ages.get(number, 0.0) for number in online), default=0.0)
            with trio.move_on_after(max(self._node.settings.number("cluster.offline_threshold") - oldest, 1.0)):
                await self._wakeup.wait()

    async def _fetch(self, fingerprint: str) -> None:
        """Fetch an image if this member is still chosen for it."""
        if self._node.member in Shortfall(self._node, self._node.store.view()).members(fingerprint):
            await self._images.ensure_local(fingerprint)

    async def wait_for_copies(self, fingerprint: str) -> None:
        """Wait a few seconds at most until the reachable members that should have a new image have fetched it."""
        await self._wait_for_members(lambda view: Shortfall(self._node, view).members(fingerprint))

    async def wait_for_removal(self, fingerprint: str) -> None:
        """Wait a few seconds at most until the reachable members have removed the files of a deleted image."""
        await self._wait_for_members(
            lambda view: db.member_ids(view, fingerprint) if db.is_deleted(view, fingerprint) else []
        )

    async def _wait_for_members(self, pending: Callable[[View], list[int]]) -> None:
        with trio.move_on_after(_WAIT):
            async with self._node.log.watch(*_TRIGGERS) as changes:
                while self._node.members.reachable().intersection(pending(self._node.store.view())):
                    await anext(changes)
