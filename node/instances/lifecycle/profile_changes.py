"""Apply profile changes to the instances that use the profile, on every cluster member.

A profile update waits for the reachable members. Offline members apply the change when they return.
"""

from dataclasses import replace
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances import db
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.lifecycle.held_allocations import HeldAllocations
from lxdnode.node.instances.running import preflight
from lxdnode.node.instances.running.runner import LiveUpdate, Runner
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.instances import INSTANCES, Expanded, expand, local_instances, profile_users
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)
_APPLY_PATH, _APPLY_TIMEOUT = "/internal/containers/settle", 5.0
_NOT_APPLIED = "The following instances failed to update (profile change still saved):"


_MIXED = "mixed"
"""Recorded instead of a size while that is applied to only some instances."""


class _Size(msgspec.Struct):
    size: str = ""


_SIZES = StateKind("profile-sizes", _Size)
"""Kind of the local state files that record the applied root disk size, by profile ID."""


class ProfileChanges:
    """Applies profile changes to the instances on this member.

    A new root disk size is applied to all instances, and other changes only to running instances.
    """

    def __init__(
        self, node: Node, runner: Runner, data: RootVolumes, held: HeldAllocations, maas: Registration
    ) -> None:
        self._held_allocations = held
        self._node = node
        self._maas = maas
        self._runner = runner
        self._root_volumes = data
        self._applied: dict[str, Profile] = {}
        """Last applied version of each profile. Both the request and the reconciler deliver each change."""
        self._in_progress: dict[str, Profile | None] = {}
        """Newer profile versions that may be partly applied: in progress, failed for an instance, or interrupted."""
        self._sized = set(node.local_state.names(_SIZES))
        """IDs of the profiles that may have an applied root disk size."""

    def reconciler(self) -> Reconciler:
        """Return a reconciler for profile changes made on other members or while the daemon was down."""
        return Reconciler(
            "apply", PROFILES.name, lambda: [id for id, _ in self._node.store.view().all(PROFILES)], self.apply
        )

    async def apply_everywhere(self, profile: str) -> None:
        """Apply a changed profile on every reachable member, waiting at most 5 seconds.

        Offline members apply the change when they return.

        Raises:
            NodeError: Some instances could not be updated. The message lists them.
        """
        failed: list[str] = []

        async def apply_on_member(number: int) -> None:
            try:
                response = await self._node.peers.request(number, "POST", _APPLY_PATH, {"profile": profile})
                response.metadata()
            except Unavailable as error:
                logger.warning(
                    "member did not confirm that it applied a profile change", member=number, error=str(error)
                )
            except NodeError as error:
                failed.append(str(error))

        async def apply_here() -> None:
            try:
                await self.apply(profile, check=True)
            except NodeError as error:
                failed.append(str(error))

        with trio.move_on_after(_APPLY_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(apply_here)
                members = await _members_using(self._node.store.view(), profile)
                for number in members & self._node.members.reachable() - {self._node.member}:
                    nursery.start_soon(apply_on_member, number)
        if failed:
            raise NodeError("\n".join([_NOT_APPLIED, *failed]))

    async def apply(self, profile: str, *, check: bool = False) -> None:
        """Apply the current version of a profile to the local instances that use it.

        Args:
            check: Also validate the settings that take effect only at an instance's next start.

        Raises:
            NodeError: Some instances could not be updated. The message has one line for each.
        """
        # The running instances must be known, to apply changes made while the daemon was down.
        await self._runner.discovered.wait()
        view = self._node.store.view()
        lock, record = f"profile:{profile}", view.get(PROFILES, profile)
        is_busy = profile in self._in_progress or lock in self._node.locks.held
        has_size = profile in self._sized or _root_size(record)
        if not (is_busy or has_size or view.users(PROFILES.reference(profile))):
            self._mark_applied(profile, record)  # Nothing to do, as after creating or deleting a profile.
            return
        if lock in self._node.locks.held and record and record != self._in_progress.get(profile):
            self._start_updates(profile, record)  # The previous change may be blocked for a long time.
        async with self._node.locks.hold_named(lock, "apply"):
            await self._apply(profile, check)

    def _start_updates(self, profile: str, record: Profile | None) -> dict[str, LiveUpdate]:
        """Start a live update of each running instance that uses a profile, and return the updates by instance ID.

        The updates run concurrently, because container root can stall the update of its own container.
        """
        self._in_progress[profile] = record
        ids = profile_users(self._node.store.view(), profile)
        return {id: self._runner.update(id) for id in ids if self._runner.live(id)}

    async def _apply(self, profile: str, check: bool) -> None:
        view = self._node.store.view()
        record, failed = view.get(PROFILES, profile), []
        is_new = record is None or profile in self._in_progress or self._applied.get(profile) != record
        updates = self._start_updates(profile, record) if is_new else {}
        size = _root_size(record)
        is_resized = size != (self._node.local_state.get(_SIZES, profile) or _Size()).size
        if is_resized:  # After a failure, some instances have the new size, even if the profile is changed back.
            await self._save_applied_size(profile, _MIXED)
        local = [
            (id, instance) for id, instance in local_instances(self._node.log).items() if profile in instance.profiles
        ]
        async for id, instance in Sliced(sorted(local, key=lambda pair: (pair[1].project, pair[1].name))):
            try:
                if check:
                    await self._node.store.evaluate(partial(db.check_with_profiles, id=id, host=self._runner.host))
                    await preflight.check_next_start(self._node, self._runner, id)
                if is_new:
                    await self._apply_to(expand(view, id), self._applied.get(profile), updates.get(id))
                if is_resized:
                    await self._root_volumes.resize_for_profile(id)
                await self._held_allocations.release(id)
            except (DriverError, NodeError) as error:
                failed.append(f" - {instance.qualified_name}: {error}")
        if failed:
            raise NodeError("\n".join(failed))
        if is_resized:
            await self._save_applied_size(profile, size)
        self._mark_applied(profile, record)

    def _mark_applied(self, profile: str, record: Profile | None) -> None:
        if self._in_progress.get(profile) == record:
            self._in_progress.pop(profile, None)
        if record is None:
            self._applied.pop(profile, None)
        else:
            self._applied[profile] = record

    async def _apply_to(self, instance: Expanded, old: Profile | None, update: LiveUpdate | None) -> None:
        """Apply a profile change to one instance and to its MAAS device. `old` is the previously applied profile."""
        await (update.wait() if update else self._runner.apply(instance.id))
        self._maas.schedule_sync(instance, replace(instance, devices=old.devices if old else {}))

    async def _save_applied_size(self, profile: str, size: str) -> None:
        if size:
            self._sized.add(profile)
            await self._node.local_state.put(_SIZES, profile, _Size(size))
        else:
            await self._node.local_state.delete(_SIZES, profile)
            self._sized.discard(profile)


async def _members_using(view: View, profile: str) -> set[int]:
    """Return the IDs of the members with instances that use a profile. There may be thousands of those."""
    ids = Sliced(profile_users(view, profile))
    return {instance.member async for id in ids if (instance := view.get(INSTANCES, id))}


def _root_size(profile: Profile | None) -> str:
    """Return the `size` and `size.state` of a profile's root disk device as one text, or "" if it has neither."""
    disks = profile.devices.values() if profile else ()
    root = next(filter(is_root, disks), {})
    return f"{root.get('size', '')} {root.get('size.state', '')}".rstrip()
