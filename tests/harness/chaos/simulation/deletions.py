"""Rule 2: the product deletes no data that it still owes its users.

Each deletion is examined when it happens, for the markers of which it has removed the last copy. Whether a user has
asked for that is known only when the step's requests have been answered, so the verdict follows then.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.storage import block_volume_files
from lxdnode.node.cluster_admin.orphans import Orphans
from tests.harness.chaos.random_workload.model import Item, Markers, Model
from tests.harness.chaos.random_workload.observer import BLOCK_SIZE
from tests.harness.chaos.simulation.disk import Disk
from tests.harness.chaos.simulation.event_loop import product_callers
from tests.harness.chaos.simulation.host import Host, current_host, hosts
from tests.harness.chaos.simulation.world import world

LAST_COPY = "deleted the last copy"
LAST_REACHABLE_COPY = "deleted the last reachable copy"
LAST_REPLICA = "deleted the last replica"
"""A protected volume is left only on its own member, so the next failure of that member would leave no copy."""
_GRACE = 5.0
"""Seconds for which a copy still counts after its host has become unreachable. No member can know that at once."""
_AFTER_CONFIRMATION = 0.5
"""Seconds within which a deletion must follow the confirmation of the other copy, if that is lost meanwhile."""
_MARKER = re.compile(r"m\d+")
_REPLICA_DIRECTORY = "/.replica-"
_COPY = re.compile(r"(.*)/\.replica-[^/]+/(\w+)")
"""Matches the directory of all sets in a pool, and the name of a copy. A takeover renames the set."""
_RESTORE_TEST = "restore-test-"


class _Loss(NamedTuple):
    """A deletion that is a fault of some `kind`, unless nobody needs the markers any longer."""

    kind: str
    markers: frozenset[str]
    description: str


def _file_names(markers: Markers) -> set[str]:
    return {marker.rpartition("/")[2] for marker in markers}


def _holdings(model: Model) -> set[tuple[int | str, str]]:
    """Return the markers of a model, each with the ID of its item or the name of its diverged data."""
    # A forced removal gives up the member's trash and its diverged data. Neither has a replica.
    items = (item for item in model.items if not (item.is_trashed and item.member == model.removed))
    diverged = (entry for entry in model.diverged if entry.member != model.removed)
    in_items = {(item.id, marker) for item in items for marker in _file_names(item.all_markers)}
    return {*in_items, *((entry.name, marker) for entry in diverged for marker in _file_names(entry.data))}


def _is_unfinished_transfer(directory: str) -> bool:
    """Return whether a directory is in a received copy whose replication has never come as far as its commit."""
    match = _COPY.match(directory)
    return match is not None and (match[1], match[2]) in world.received_copies and match[2] not in world.offered_copies


def _markers_below(path: Path) -> Iterator[str]:
    walk = os.walk(path) if path.is_dir() else [(str(path.parent), [], [path.name])]
    for directory, _directories, names in (row for row in walk if not _is_unfinished_transfer(row[0])):
        yield from filter(_MARKER.fullmatch, names)
        if block_volume_files.FILE in names:
            with open(f"{directory}/{block_volume_files.FILE}", "rb") as disk:
                yield from _MARKER.findall(disk.read(BLOCK_SIZE).decode(errors="replace"))


def _present(host: Host, markers: Collection[str]) -> set[str]:
    """Return those of some markers that are in a host's pools."""
    missing = set(markers)
    for marker in (marker for pool in host.disk.pools for marker in _markers_below(pool)):
        missing.discard(marker)
        if not missing:
            break
    return set(markers) - missing


def _is_reachable(host: Host) -> bool:
    return host.unreachable_since is None or world.now - host.unreachable_since < _GRACE


class DeletionWatch:
    """Watches all deletions from now on."""

    def __init__(self) -> None:
        self._losses: list[_Loss] = []
        self._owed: set[str] = set()
        self._old: set[str] = set()
        """The markers that earlier steps have written."""
        self._owners: defaultdict[str, set[int]] = defaultdict(set)
        """The IDs of the items that have ever had each marker."""
        self._confirmed: dict[str, tuple[Disk, float]] = {}
        """The disk of the host that has last confirmed a volume with each marker, and when."""
        world.deleting = self._deleting
        world.confirming = self._confirming

    def _confirming(self, path: Path) -> None:
        self._confirmed |= dict.fromkeys(_markers_below(path), (current_host().disk, world.now))

    def _was_lost_after_confirming(self, marker: str) -> bool:
        """Return whether a marker's disk was destroyed just after its confirmation. No member can know that yet.

        A power cut is no excuse, because what is confirmed must be on the disk.
        """
        disk, at = self._confirmed.get(marker, (None, 0.0))
        is_destroyed = disk is not None and all(host.disk is not disk for host in hosts.values())
        return is_destroyed and world.now - at < _AFTER_CONFIRMATION

    def expect(self, before: Model, after: Sequence[Model]) -> None:
        """Decide which markers must survive a step, given the models that the step's answers allow.

        A marker must survive if the same item or diverged data has it in each of those models. An item that only gets
        an old marker in this step, as from a backup, does not count: its source may be deleted first.
        """
        self._old |= _file_names(before.markers)
        old = self._old
        held_before = _holdings(before)
        held_after = set.intersection(*map(_holdings, after))
        self._owed = {marker for holder, marker in held_after if (holder, marker) in held_before or marker not in old}
        for item in (item for model in after for item in model.items):
            for marker in _file_names(item.all_markers):
                self._owners[marker].add(item.id)

    def faults(self, protected: Collection[Item] | None = None) -> list[tuple[str, str]]:
        """Return the kind and the details of each fault since the last call.

        Args:
            protected: The items that have been protected all the time. With None, the verdict on replicas is left open.
        """
        # An old copy of one item can have a marker that only another item still needs.
        unshared = {marker for marker in self._owed if len(self._owners[marker]) == 1}
        needed = {
            LAST_COPY: self._owed,
            LAST_REACHABLE_COPY: unshared,
            LAST_REPLICA: unshared & {marker for item in protected or () for marker in _file_names(item.markers)},
        }
        lost = ((loss, sorted(loss.markers & needed[loss.kind])) for loss in self._losses)
        found = [(loss.kind, f"{loss.description}, with {markers}") for loss, markers in lost if markers]
        self._losses = [loss for loss in self._losses if loss.kind == LAST_REPLICA and protected is None]
        return found

    @contextmanager
    def _deleting(self, path: Path) -> Iterator[None]:
        markers = set(_markers_below(path))
        yield
        own = current_host()
        if markers and (gone := markers - _present(own, markers)):
            self._examine(own, path, gone)

    def _examine(self, own: Host, path: Path, gone: set[str]) -> None:
        """Note the losses of a deletion after which a host no longer has the markers `gone`."""
        callers = product_callers()
        if Orphans.forget.__qualname__ in callers:  # An administrator's request, although the model has no orphans.
            return
        if _RESTORE_TEST in str(path):  # A temporary copy of a backup, which still has the data.
            return
        elsewhere = {host: _present(host, gone) for host in hosts.values() if host is not own}
        place = path.relative_to(own.directory)
        description = f"{own.name} has deleted {place} at {world.now:.3f}, in {' < '.join(callers[:4])}"
        kinds: dict[str, set[str]] = {}
        for marker in gone:
            holders = [host for host, markers in elsewhere.items() if marker in markers]
            if not holders and self._was_lost_after_confirming(marker):
                continue
            if not holders:
                kinds.setdefault(LAST_COPY, set()).add(marker)
            elif not any(map(_is_reachable, holders)):
                kinds.setdefault(LAST_REACHABLE_COPY, set()).add(marker)
            elif len(holders) == 1 and _REPLICA_DIRECTORY in str(path):
                kinds.setdefault(LAST_REPLICA, set()).add(marker)
        self._losses += [_Loss(kind, frozenset(markers), description) for kind, markers in sorted(kinds.items())]
