"""Profiles in force: a change of one reaches the running containers that use it, on every member.

Owns waiting for the members that can be reached (node/DESIGN.md, "Operations and requests"); refuses to know what of a
container can change live."""

from dataclasses import replace

import msgspec
import structlog
import trio

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.node.containers import rules
from lxdnode.node.containers.data import Data
from lxdnode.node.containers.records import Expanded, expand
from lxdnode.node.containers.running import checks
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.containers.running.updates import Update
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.profiles.rules import containers_with
from lxdnode.node.reconcile.loop import Reconciler

logger = structlog.get_logger(__name__)
_APPLY, _APPLY_LIMIT = "/internal/containers/settle", 5.0  # The path has its name from the first release.
_NOT_APPLIED = "The following containers failed to update (profile change still saved):"


_SIZES = "profile-sizes"
"""The kind of notes that say which size of root disks is in force here, by the id of the profile that gives it."""


class _Size(msgspec.Struct):
    size: str = ""


class ProfileChanges:
    """Applies profiles to the containers of this member: the size of root disks to all, the rest to those that run."""

    def __init__(self, node: Node, runner: Runner, data: Data) -> None:
        self._node = node
        self._runner = runner
        self._data = data
        self._in_force: dict[str, Profile] = {}
        """The profiles as they were last applied here: who asks for a change and the reconciler both bring it."""
        self._begun: dict[str, Profile | None] = {}
        """Later changes that may be in some containers: they are under way, have failed in one, or were cut short."""

    def reconciler(self) -> Reconciler:
        """Brings changes that other members made, or that were made while no daemon was here."""
        return Reconciler(PROFILES.name, lambda: [id for id, _ in self._node.store.view().all(PROFILES)], self.apply)

    async def apply_everywhere(self, profile: str) -> None:
        """Returns when a changed profile is in force on every member that can be reached, or after 5 s.

        NodeError naming the containers that it failed on. Members that are away follow when they are back."""
        failed: list[str] = []

        async def ask(number: int) -> None:
            try:
                answer = await self._node.peers.request(number, "POST", _APPLY, {"profile": profile})
                answer.metadata()
            except Unavailable as error:
                logger.warning("profile not known to be in force", member=number, error=str(error))
            except NodeError as error:
                failed.append(str(error))

        async def apply_here() -> None:
            try:
                await self.apply(profile, check=True)
            except NodeError as error:
                failed.append(str(error))

        with trio.move_on_after(_APPLY_LIMIT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(apply_here)
                for number in self._members_with(profile) & self._node.members.reachable() - {self._node.member}:
                    nursery.start_soon(ask, number)
        if failed:
            raise NodeError("\n".join([_NOT_APPLIED, *failed]))

    def _members_with(self, profile: str) -> set[int]:
        """The members that hold containers with a profile: the others need not know at once."""
        return {container.member for _, container in containers_with(self._node.store.view(), profile)}

    async def apply(self, profile: str, *, check: bool = False) -> None:
        """Applies a profile as it is now to the containers here that use it; `check`: looks as well at what each of
        them takes up at its next start only. NodeError with a line for each failure."""
        await self._runner.found.wait()  # What was changed while no daemon was here concerns what runs.
        lock, record = f"profile:{profile}", self._node.store.view().get(PROFILES, profile)
        if self._node.locks.holder(lock) and record and record != self._begun.get(profile):
            self._begin(profile, record)  # The change before may wait for long.
        async with self._node.locks.hold(lock, "apply"):
            await self._apply(profile, check)

    def _begin(self, profile: str, record: Profile | None) -> dict[str, Update]:
        """Has the containers that run follow a profile, by id. None waits for another: root can hold up its own."""
        self._begun[profile] = record
        ids = (id for id, _container in containers_with(self._node.store.view(), profile))
        return {id: self._runner.update(id) for id in ids if self._runner.live(id)}

    async def _apply(self, profile: str, check: bool) -> None:
        view = self._node.store.view()
        record, failed = view.get(PROFILES, profile), []
        is_new = record is None or profile in self._begun or self._in_force.get(profile) != record
        updates = self._begin(profile, record) if is_new else {}
        size = _root_size(record)
        is_resized = size != (self._node.notes.get(_SIZES, profile, _Size) or _Size()).size
        for id, container in containers_with(view, profile):
            if container.member != self._node.member:
                continue
            try:
                if check:
                    rules.check_with_profiles(view, id, self._runner.host)
                    await checks.check_next_start(self._node, self._runner, id)
                if is_new:
                    await self._apply_to(expand(view, id), self._in_force.get(profile), updates.get(id))
                if is_resized:
                    await self._data.limit(expand(view, id))
            except (DriverError, NodeError) as error:
                failed.append(f" - {container.name}: {error}")
        if failed:
            raise NodeError("\n".join(failed))
        if is_resized:
            self._note(profile, size)
        if self._begun.get(profile) == record:
            self._begun.pop(profile, None)
        if record is None:
            self._in_force.pop(profile, None)
        else:
            self._in_force[profile] = record

    async def _apply_to(self, found: Expanded, old: Profile | None, update: Update | None) -> None:
        """Brings a container that runs, and MAAS, to what a profile of it says now; `old`: as it was in force."""
        await (update.wait() if update else self._runner.apply(found.id))
        self._runner.maas.follow(found, replace(found, devices=old.devices if old else {}))

    def _note(self, profile: str, size: str) -> None:
        if size:
            self._node.notes.put(_SIZES, profile, _Size(size))
        else:
            self._node.notes.delete(_SIZES, profile)


def _root_size(profile: Profile | None) -> str:
    """The size that a profile gives root disks, "" for none."""
    disks = profile.devices.values() if profile else ()
    return next((disk.get("size", "") for disk in disks if is_root(disk)), "")
