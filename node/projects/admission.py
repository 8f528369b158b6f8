"""Enforce the limits and restrictions of projects on the records that a transaction writes.

The store calls `check_transaction` after every transaction function. It compares records instead of requests, so it
covers every way in which a configuration can arrive. Rejected: a check in each request handler, as in LXD, where
restores, imports, copies and shared profiles have each bypassed it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.instance_type import CONTAINER, label
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.projects import (
    addresses,
    external_addresses,
    limits,
    network_restrictions,
    record_budget,
    restrictions,
    trash,
)
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Config, Devices, Expanded, apply_profiles, expand
from lxdnode.node.records.networks import ACLS, NETWORKS
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import (
    ALLOCATION_LOCKS,
    HELD_ALLOCATIONS,
    PROJECTS,
    HeldAllocation,
    Project,
    find_project,
    project_id,
)
from lxdnode.node.records.storage import POOLS, VOLUMES, custom_volumes
from lxdnode.node.store.tables import DEFAULT_PROJECT, Marker, Tx, View

_LIMIT_ERRORS = {
    "limits.containers": 'Reached maximum number of instances of type "container"',
    "limits.virtual-machines": 'Reached maximum number of instances of type "virtual-machine"',
    "limits.instances": "Reached maximum number of instances",
    "limits.networks": "Reached maximum number of networks",
}
_SUM_ERROR = 'Reached maximum aggregate value "{value}" for "{limit}"'


def check_transaction(tx: Tx) -> None:
    """Check the writes of a transaction against the projects that they affect.

    Raises:
        Forbidden: A written object violates a restriction, or makes its project exceed a limit.
        Invalid: A project's new limits or restrictions conflict with its contents.
    """
    grown = _Admission(tx).check()
    if not tx.is_mandatory:
        addresses.check_transaction(tx)
        external_addresses.check_transaction(tx)
        grown += record_budget.check_transaction(tx)
    trash.plan_room(tx, grown)


def has_policy(view: View, name: str) -> bool:
    """Return whether the project `name` has limits or restrictions."""
    return bool(_policy(find_project(view, name)))


def _policy(project: Project | None) -> Config:
    """Return the limits and restrictions of a project that are in force."""
    if project is None:
        return {}
    prefixes = ("limits.", "restricted") if restrictions.is_restricted(project) else ("limits.",)
    return {key: value for key, value in project.config.items() if key.startswith(prefixes)}


def _without_volatile(config: Config) -> Config:
    """Drop the `volatile.*` keys. The known ones are all allowed, and those from other servers are never read."""
    return {key: value for key, value in config.items() if not key.startswith("volatile.")}


def _settings(instance: Expanded) -> tuple[Config, Devices]:
    return _without_volatile(instance.config), instance.devices


class _Admission:
    """The check of one transaction.

    What decides about a written object is read through the transaction, so that a concurrent change causes a conflict.
    Totals are read without conflict detection, since a large project would not fit into a transaction. They are guarded
    by the project's record in `ALLOCATION_LOCKS`, which every transaction that increases a total writes.
    """

    def __init__(self, tx: Tx) -> None:
        self._tx = tx
        self._before = tx.peek
        self._requests: dict[str, Counter[str]] = defaultdict(Counter)
        """The change of the allocated amounts, by project and limit."""
        self._new_image_bytes = Counter[str]()

    def check(self) -> list[str]:
        """Check the transaction, and return the projects whose allocations grow."""
        written: dict[str, list[tuple[str, str]]] = defaultdict(list)
        for table_name, group, id in self._tx.written_keys:
            written[table_name].append((group, id))
        instances = dict.fromkeys(id for _group, id in written[INSTANCES.name])
        for _group, id in written[PROFILES.name]:
            instances |= dict.fromkeys(self._check_profile(id))
        for id in instances:
            self._check_instance(id)
        for table, check in (
            (SNAPSHOTS, self._check_snapshot),
            (VOLUMES, self._check_volume),
            (IMAGES, self._check_image),
            (NETWORKS, self._check_network),
            (ACLS, self._check_acl),
            (PROJECTS, self._check_project),
        ):
            for group, id in written[table.name]:
                check(group, id)
        for name in sorted({*self._requests, *self._new_image_bytes}):
            self._check_totals(name)
        return [name for name, amounts in self._requests.items() if +amounts]

    def _governed(self, name: str) -> Project | None:
        """Return the project with this name if it has limits or restrictions."""
        project = find_project(self._tx, name)
        return project if _policy(project) else None

    # Written objects

    def _check_profile(self, id: str) -> list[str]:
        """Check a profile against its own project, and return the IDs of the instances that its change affects."""
        old, new = self._before.get(PROFILES, id), self._tx.get(PROFILES, id)
        if new is None or (old and (old.config, old.devices) == (new.config, new.devices)):
            return []
        if project := self._governed(new.project):
            self._restrict_profile(project, new)
        users = (user.partition(":") for user in self._tx.users(PROFILES.reference(id)))
        return [user for kind, _, user in users if kind == INSTANCES.kind]

    def _check_instance(self, id: str) -> None:
        record = self._tx.get(INSTANCES, id)
        if record is None and self._before.get(HELD_ALLOCATIONS, id):
            self._tx.delete(HELD_ALLOCATIONS, id)
        if record is None or (project := self._governed(record.project)) is None:
            return
        previous, new = self._before.get(INSTANCES, id), expand(self._tx, id)
        old = expand(self._before, id) if previous and previous.project == project.name else None
        pool_id = self._before.find(POOLS.kind, record.pool) or ""
        self._restrict_volume(
            project, label(new.type, new.name), pool_id, old.record.volume if old else {}, record.volume
        )
        if old and _settings(old) == _settings(new) and old.record.pool == record.pool:
            return
        restrictions.check_pool(project, label(new.type, new.name), record.pool)
        earlier = new.devices if id in self._tx.restored else old.devices if old else {}
        self._restrict_instance(project, label(new.type, new.name), record.type, *_settings(new), earlier=earlier)
        self._allocate_instance(project, id, limits.of_instance(old) if old else [], limits.of_instance(new))

    def _check_snapshot(self, instance: str, id: str) -> None:
        """Check a snapshot that enters a project. One that is already there is checked when it is restored."""
        owner, snapshot = self._tx.preview().get(INSTANCES, instance), self._tx.get(SNAPSHOTS, id, instance)
        if owner is None or snapshot is None or (project := self._governed(owner.project)) is None:
            return
        previous_owner = self._before.get(INSTANCES, instance)
        if self._before.get(SNAPSHOTS, id, instance) and previous_owner and previous_owner.project == project.name:
            return
        profiles = [profile for profile_id in snapshot.profiles if (profile := self._tx.get(PROFILES, profile_id))]
        config, devices = apply_profiles(profiles, _without_volatile(snapshot.config), snapshot.devices)
        self._restrict_instance(project, f'snapshot "{owner.name}/{snapshot.name}"', owner.type, config, devices)
        if snapshot.phase != "pending":  # It may be the stage of a refresh. Others are checked when they are reserved.
            restrictions.check_action(self._tx, project.name, restrictions.SNAPSHOTS)

    def _check_volume(self, pool_id: str, id: str) -> None:
        old, new = self._before.get(VOLUMES, id, pool_id), self._tx.get(VOLUMES, id, pool_id)
        if new and new.kind == "custom" and (project := self._governed(new.project)):
            is_reserved = old is None and new.phase == "pending"  # An orphaned volume is adopted where it is.
            if is_reserved and (reason := restrictions.outside_groups(self._tx, project.name, new.member)):
                raise Forbidden(f'Cannot create custom volume "{new.name}": its cluster member {reason}')
            self._restrict_volume(
                project, f'custom volume "{new.name}"', pool_id, old.config if old else {}, new.config
            )
            if old is None or old.config != new.config:
                restrictions.check_volume_schedule(project, new.name, new.config)
            pool = record.name if (record := self._tx.get(POOLS, pool_id)) else ""
            if old is None:
                restrictions.check_pool(project, f'custom volume "{new.name}"', pool)
            self._allocate(project, limits.of_volume(pool, old) if old else [], limits.of_volume(pool, new))

    def _check_image(self, group: str, fingerprint: str) -> None:
        old, new = self._before.get(IMAGES, fingerprint, group), self._tx.get(IMAGES, fingerprint, group)
        is_added = not (old and old.phase == "created")
        if new and new.phase == "created" and is_added and (project := self._governed(group or DEFAULT_PROJECT)):
            self._new_image_bytes[project.name] += new.size

    def _check_network(self, _group: str, id: str) -> None:
        new = self._tx.get(NETWORKS, id)
        if new is None or (project := self._governed(new.project)) is None:
            return
        old = self._before.get(NETWORKS, id)
        if old is None:
            self._allocate(project, [], [limits.of_network(new.name)])
            network_restrictions.check_count(self._before, project)
        if old is None or (old.replaced is None and (old.name, old.config) != (new.name, new.config)):
            network_restrictions.check_network(self._tx, project, new)

    def _check_acl(self, _group: str, id: str) -> None:
        if (new := self._tx.get(ACLS, id)) and (project := self._governed(new.project)):
            network_restrictions.check_acl(self._tx, project, self._before.get(ACLS, id), new)

    def _check_project(self, _group: str, id: str) -> None:
        """Check the contents of a project whose limits or restrictions have changed."""
        project = self._tx.get(PROJECTS, id)
        policy, previous = _policy(project), _policy(self._before.get(PROJECTS, id))
        if project is None or not policy or policy == previous:
            return
        # Writers in a project without limits take no lock, so any concurrent write must cause a conflict.
        for table in (INSTANCES, PROFILES, NETWORKS):
            self._tx.raw_records(table.name, "")
        for pool_id in self._tx.raw_records(POOLS.name, ""):
            self._tx.raw_records(VOLUMES.name, pool_id)
        try:
            self._check_contents(project)
        except Forbidden as error:
            changed = ", ".join(f'"{key}"' for key in sorted({key for key, _ in policy.items() ^ previous.items()}))
            raise Invalid(f'Conflict detected when changing {changed} in project "{project.name}": {error}') from None

    def _check_contents(self, project: Project) -> None:
        view, maximums, totals = self._tx.preview(), limits.configured(project), Counter[str]()
        for _id, profile in view.in_project(PROFILES, project.name):
            self._restrict_profile(project, profile)
        for id, instance in view.in_project(INSTANCES, project.name):
            self._restrict_instance(
                project, label(instance.type, instance.name), instance.type, *_settings(expand(view, id))
            )
            restrictions.check_pool(project, label(instance.type, instance.name), instance.pool)
        for pool, volume in custom_volumes(view, project.name):
            restrictions.check_pool(project, f'custom volume "{volume.name}"', pool.name)
            restrictions.check_volume_schedule(project, volume.name, volume.config)
        for _id, network in view.in_project(NETWORKS, project.name):
            network_restrictions.check_network(view, project, network)
        for allocation in limits.of_project(view, project.name):
            if allocation.limit in maximums:
                totals[allocation.limit] += allocation.require_amount(project)
        for limit, total in totals.items():
            if total > maximums[limit]:
                raise Forbidden(f'"{limit}" is too low: current total is {limits.format_amount(limit, total)}')

    # Restrictions

    def _restrict_profile(self, project: Project, profile: Profile) -> None:
        if restrictions.is_restricted(project):
            restrictions.check_config(project, subject := f'profile "{profile.name}"', profile.config)
            restrictions.check_devices(self._tx, project, subject, profile.devices)
            for root in filter(is_root, profile.devices.values()):
                restrictions.check_pool(project, subject, root.get("pool", ""))

    def _restrict_instance(
        self,
        project: Project,
        subject: str,
        type: str,
        config: Config,
        devices: Devices,
        earlier: Devices | None = None,
    ) -> None:
        """Check an instance or snapshot. `earlier` has those of its devices that are not new, by default all."""
        if restrictions.is_restricted(project):
            restrictions.check_config(project, subject, config)
            if type == CONTAINER:
                restrictions.check_isolation(project, subject, config)
            known = devices if earlier is None else earlier
            restrictions.check_devices(self._tx, project, subject, devices, earlier=known.values())

    def _restrict_volume(self, project: Project, subject: str, pool_id: str, old: Config, new: Config) -> None:
        """Check a volume's new mount options, unless they are the default that an administrator chose for the pool."""
        key, pool = restrictions.MOUNT_OPTIONS, self._before.get(POOLS, pool_id)
        if new.get(key) not in (None, old.get(key), pool and pool.config.get(f"volume.{key}")):
            restrictions.check_mount_options(project, subject, new[key])

    # Limits

    def _allocate_instance(
        self, project: Project, id: str, old: list[limits.Allocation], new: list[limits.Allocation]
    ) -> None:
        """Allocate for an instance, and hold what it gives up until `held_allocations.py` releases that."""
        if old == new:
            return
        held = (self._tx.get(HELD_ALLOCATIONS, id) or HeldAllocation()).amounts
        old = limits.with_held(old, held)
        wanted = {allocation.limit: allocation.amount or 0 for allocation in new}
        before = held | {
            limits.general_limit(allocation.limit): allocation.amount or 0
            for allocation in old
            if allocation.limit in project.config
        }
        amounts = {limit: amount for limit, amount in before.items() if amount > wanted[limit] > 0}
        if amounts:
            self._tx.put(HELD_ALLOCATIONS, id, HeldAllocation(amounts=amounts))
        elif held:
            self._tx.delete(HELD_ALLOCATIONS, id)
        self._allocate(project, old, limits.with_held(new, amounts))

    def _allocate(self, project: Project, old: Iterable[limits.Allocation], new: Iterable[limits.Allocation]) -> None:
        """Add the difference between an object's old and new allocations to the project's requests."""
        before = {allocation.limit: allocation for allocation in old}
        for allocation in new:
            previous = before.get(allocation.limit)
            if allocation.limit in project.config and (previous is None or previous.value != allocation.value):
                released = previous.amount or 0 if previous else 0
                self._requests[project.name][allocation.limit] += allocation.require_amount(project) - released

    def _check_totals(self, name: str) -> None:
        project = self._governed(name)
        assert project is not None
        maximums, image_bytes = limits.configured(project), self._new_image_bytes[name]
        increases = self._requests[name] + Counter({limits.DISK: image_bytes})  # Addition drops what is not positive.
        if not increases.keys() & maximums.keys():
            return
        self._tx.put(ALLOCATION_LOCKS, str(project_id(self._tx, name)), Marker())
        used = limits.usage(self._before, name)
        if image_bytes:  # As in LXD, images must fit into the unallocated space, but do not reduce it.
            used[limits.DISK] += limits.image_usage(self._before, name)
        for limit, maximum in maximums.items():
            if increases[limit] and used[limit] + increases[limit] > maximum:
                value = project.config[limit]
                problem = _LIMIT_ERRORS.get(limit, _SUM_ERROR).format(value=value, limit=limit)
                raise Forbidden(
                    f'{problem} in project "{name}": {limit} is {value}, the usage is '
                    f"{limits.format_amount(limit, used[limit])}, and the request needs "
                    f"{limits.format_amount(limit, increases[limit])} more"
                )
