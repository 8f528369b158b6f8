"""Recover a whole cluster from a repository, on a newly installed server.

The saved database is restored like any other (`cluster_admin/restore.py`), with a record that pauses whatever could
disturb the old cluster. The workloads then come back through ordinary restores, which `lxd-node backup recover`
requests one by one. There is no journal: a step is done if its object exists.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from lxdnode.drivers.cpu_work import compute
from lxdnode.node.cluster_admin.recovery import Recovery
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.members import db as member_db
from lxdnode.node.offsite_backups import manifest
from lxdnode.node.offsite_backups.jobs import Jobs, naming
from lxdnode.node.offsite_backups.manifest import DATABASE_TREE, FILES_PART, ListedBackup, SavedBackup, SavedCluster
from lxdnode.node.offsite_backups.recovery_plan import Plan, Planner
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import is_witness
from lxdnode.node.records.offsite_backups import JOBS, PENDING, RECOVERY, TARGETS, PendingRecovery, Target
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View


class DisasterRecovery:
    """Plans and begins the recovery of a cluster on this server. Methods raise NodeError or DriverError."""

    def __init__(self, node: Node, jobs: Jobs, recovery: Recovery) -> None:
        self._node = node
        self._jobs = jobs
        self._recovery = recovery

    async def plan(self, target: Target | None, before: float, members: Mapping[str, str]) -> Plan:
        """Return the plan, without changing anything.

        Args:
            target: The repository. Once the recovery has begun, its recorded one is used instead, as is `before`.
            before: Unix time after which backups are ignored, or 0.
            members: New members by the names of old ones. The others keep their name, or are spread evenly.
        """
        view = self._node.store.view()
        if pending := view.get(RECOVERY, PENDING):
            target = view.get(TARGETS, pending.target)
            before = pending.before
        elif target:
            _check_empty(view)
        if target is None:
            raise Invalid("No disaster recovery is in progress. To begin a recovery, give the location of the backups")
        repository = self._jobs.repository(pending.target if pending else "new", target)
        with naming(target):
            await repository.probe()
            entries = await compute(manifest.entries, await repository.snapshots())
            entries = [entry for entry in entries if entry.backup.created_at <= (before or math.inf)]
            configuration = _configuration(entries, pending.configuration if pending else "")
            saved = (await SavedBackup.open(repository, configuration.backup.id)).manifest.cluster
        assert saved is not None
        entries = [entry for entry in entries if entry.cluster == configuration.cluster]
        mapped = _map_members(view, saved, entries, members)
        return await compute(Planner(view if pending else None, mapped, saved, configuration.backup).plan, entries)

    async def begin(self, target: Target, before: float, configuration: str) -> Sequence[str]:
        """Replace this server's database with the backup whose ID is `configuration`.

        Backups, autostart and fixed addresses stay paused until the recovery is confirmed. Returns the reasons why
        pools or networks could not be set up.
        """
        _check_empty(self._node.store.view())
        repository = self._jobs.repository("new", target)
        with naming(target):
            entry = _configuration(await compute(manifest.entries, await repository.snapshots()), configuration)
            data = await repository.read(manifest.tags(configuration, FILES_PART), f"/{DATABASE_TREE}")
            target = msgspec.structs.replace(target, repository=await repository.probe())
        pending = PendingRecovery(target=entry.series.target, configuration=configuration, before=before)
        return (await self._recovery.restore(data, partial(_pause, pending=pending, target=target))).problems


def require_pending(view: View) -> PendingRecovery:
    """Return the recovery that is in progress, or raise Invalid."""
    if (pending := view.get(RECOVERY, PENDING)) is None:
        raise Invalid("No disaster recovery is in progress")
    return pending


def confirm(tx: Tx) -> None:
    """Resume the work that a disaster recovery has paused, or raise Invalid if nothing is paused."""
    require_pending(tx)
    tx.delete(RECOVERY, PENDING)


def _pause(tx: Tx, pending: PendingRecovery, target: Target) -> None:
    """Pause a restored database, and give its target the location and credentials that work from here."""
    saved = tx.get(TARGETS, pending.target) or target
    config = saved.config | target.config if saved.location == target.location else _policy(saved) | target.config
    changed = msgspec.structs.replace(
        saved, location=target.location, repository=target.repository, secret=target.secret, config=config
    )
    tx.put(TARGETS, pending.target, changed)
    tx.put(RECOVERY, PENDING, pending)
    for group in tx.state.groups(JOBS.name):
        for id in list(tx.raw_records(JOBS.name, group)):
            tx.delete(JOBS, id, group)


def _policy(target: Target) -> dict[str, str]:
    """Return a target's keys that do not depend on its location."""
    return {key: value for key, value in target.config.items() if not key.startswith(("s3.", "ssh.", "tls."))}


def _check_empty(view: View) -> None:
    volumes = (volume for id, _pool in view.all(POOLS) for _id, volume in volumes_db.all_volumes(view, id))
    if view.raw_records(INSTANCES.name, "") or any(volume.kind == "custom" for volume in volumes):
        raise Invalid(
            "A disaster recovery replaces the database, and this server has instances or volumes. Run the recovery on "
            'a newly installed server. To restore single instances or volumes here, use "lxd-node backup target add" '
            'and "lxd-node backup restore"'
        )
    if len(member_db.members(view)) > 1:
        raise Invalid(
            'A disaster recovery begins on a single server, but this cluster has several members. Run "lxd-node '
            'backup recover --configuration-only" on a new server, let the other servers join it, and then run the '
            "recovery again"
        )


def _configuration(entries: Sequence[ListedBackup], id: str) -> ListedBackup:
    """Return the backup of the database with an ID, or the newest one."""
    for entry in reversed(entries):
        if entry.series.kind == "configuration" and id in ("", entry.backup.id):
            return entry
    raise NotFound(
        "The repository has no such backup of a cluster's configuration, so the cluster cannot be recovered from it. "
        'To restore single instances or volumes, add the repository with "lxd-node backup target add"'
    )


def _map_members(
    view: View, saved: SavedCluster, entries: Iterable[ListedBackup], chosen: Mapping[str, str]
) -> dict[str, str]:
    """Map whole members, so that instances stay with the volumes that they share."""
    present = sorted(member.name for member in member_db.members(view) if not is_witness(view, member.number))
    old = sorted({*saved.members, *(entry.backup.location for entry in entries)})
    for name, new in chosen.items():
        if name not in old or new not in present:
            raise Invalid(
                f"Cannot map {name} to {new}: the old members are {', '.join(old)}, and the members of the new "
                f"cluster are {', '.join(present)}"
            )
    spread = {name: name if name in present else present[index % len(present)] for index, name in enumerate(old)}
    return spread | dict(chosen)
