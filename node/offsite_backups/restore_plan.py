"""Decide what a restore does to each object. A dry run shows this plan, and the restore carries it out.

A saved volume is matched with a present one by its ID. A volume that merely has its name is somebody else's.
"""

import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.disk import renamed_source
from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NotFound, PreconditionFailed
from lxdnode.node.exports import importer
from lxdnode.node.instances import groups
from lxdnode.node.instances.config import applicability, identity
from lxdnode.node.instances.config.validation import find_profiles_for_create, missing_networks
from lxdnode.node.instances.config.volatile import UUID
from lxdnode.node.instances.db import InstanceSpec, as_copy
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.offsite_backups import stack_copy, stack_networks
from lxdnode.node.offsite_backups.manifest import Manifest, SavedInstance, SavedVolume
from lxdnode.node.offsite_backups.stack_networks import NetworkPlan
from lxdnode.node.projects import limits
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import FAILOVER, STACK
from lxdnode.node.records.instances import INSTANCES, Devices, Expanded, apply_profiles, expand
from lxdnode.node.records.networks import network_project
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROFILES_FEATURE, VOLUMES_FEATURE, effective_project
from lxdnode.node.records.storage import POOLS, Volume
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.store.tables import View

Fate = Literal["create", "overwrite", "attach", "create-empty"]
_SNAPSHOT_SCHEDULE = "snapshots.schedule"


class RestoreChange(msgspec.Struct, frozen=True):
    """What a restore does to one object.

    Attributes:
        action: `attach` uses an existing volume or address. `create-empty` stands in for a volume without a backup.
            `stop` is for an instance that has joined a stack since its backup, and `skip` for an unavailable address.
        pool: That of a volume.
        location: Name of the cluster member, or "" on a standalone server.
        path: The only file or directory that is written, as the request names it, or "".
        used_by: The other instances that attach the volume.
        keeps_snapshot: What is overwritten is first saved as a snapshot that expires.
        warnings: Side effects that the client may not expect, as sentences.
        starts: The instance is started at the end.
        notes: Further facts, as sentences. Unlike warnings, they need no confirmation.
    """

    action: Literal[Fate, "stop", "skip"]
    kind: Literal["instance", "volume", "image", "network", "network-acl", "address"]
    project: str
    name: str
    pool: str = ""
    location: str = ""
    path: str = ""
    used_by: list[str] = []
    keeps_snapshot: bool = False
    warnings: list[str] = []
    starts: bool = False
    notes: list[str] = []


@dataclass(frozen=True)
class RestoreOptions:
    """Where a backup goes.

    Attributes:
        name: Name of the instance, or "" if none is restored.
        other_names: The names for the other instances of its group that are restored too, by their saved IDs.
        stack: The name that the instance's stack gets, if the whole stack is restored, or "".
        start: Start the instances of that stack that were running.
        rest_of_stack: The names of the other instances of the instance's stack, if only a part of it is restored.
        pool: Pool for everything that is created, or "" for the saved ones.
        replace: Replace the files of what exists, and the configuration of an instance.
        no_snapshot: Keep no snapshot of what is replaced.
        keep_volumes: Attach the volumes that exist as they are.
        keep_addresses: The instance is no copy, so it keeps its addresses, and may break its placement group.
        is_named: The client has given `name`.
        is_copy: The instance gets another name or project than its original has.
        volume: Restore only the volume with this saved ID.
        volume_names: The name for each volume, by its saved ID.
        volume_prefix: Prefix for the names of the other volumes, which the backup leaves out.
        overwrite_volumes: The volumes that the request names, as POOL/NAME. They may serve other instances.
        may_edit_volumes: The client may read and change custom volumes. Likewise `may_create_volumes`.
        may_create_networks: The client may create networks and ACLs. Likewise `may_edit_networks`.
        path: Restore only this file or directory, to `destination`. Both are normalized.
        expected: The plan to which the client has agreed, if any.
    """

    project: str
    name: str = ""
    other_names: Mapping[str, str] = field(default_factory=dict)
    stack: str = ""
    start: bool = False
    rest_of_stack: Collection[str] = ()
    pool: str = ""
    replace: bool = False
    no_snapshot: bool = False
    keep_volumes: bool = False
    keep_addresses: bool = False
    is_named: bool = False
    is_copy: bool = False
    volume: str = ""
    volume_names: Mapping[str, str] = field(default_factory=dict)
    volume_prefix: str = ""
    overwrite_volumes: Collection[str] = ()
    may_edit_volumes: bool = True
    may_create_volumes: bool = True
    may_create_networks: bool = True
    may_edit_networks: bool = True
    path: str = ""
    destination: str = ""
    dry_run: bool = False
    expected: Sequence[RestoreChange] | None = None


@dataclass(frozen=True, kw_only=True)
class Existing:
    """An existing volume that has the name under which a volume from a backup would be restored.

    Attributes:
        is_same: It is the volume that was saved.
        is_own: An instance that is being restored in place attaches it.
        others: The names of the other instances that attach it.
        elsewhere: The name of its member if the restore runs on another member, or "".
    """

    id: str
    pool: str
    record: Volume
    is_same: bool = False
    is_own: bool = False
    others: Sequence[str] = ()
    elsewhere: str = ""
    is_shared: bool = False

    @property
    def label(self) -> str:
        """The volume's name in the form POOL/NAME, as `lxd-node backup restore` takes it."""
        return f"{self.pool}/{self.record.name}"

    @property
    def warnings(self) -> list[str]:
        """The warnings for a plan that uses this volume."""
        return (
            []
            if self.is_same
            else ["This is a different volume from the one in the backup, although it has the same name"]
        )


@dataclass(frozen=True)
class PlannedVolume:
    """A saved volume, and the ID, pool and record of the volume that it becomes."""

    saved: SavedVolume
    fate: Fate
    id: str
    pool: str
    record: Volume
    others: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(frozen=True)
class PlannedInstance:
    """A saved instance, and the ID and specification of the instance that it becomes.

    Attributes:
        is_replaced: That instance exists.
        warnings: What it loses with its present configuration, and what it lacks to start.
        starts: It is started at the end.
        notes: What a copy keeps of its original, although the client may not expect that.
    """

    saved: SavedInstance
    spec: InstanceSpec
    id: str
    is_replaced: bool = False
    warnings: Sequence[str] = ()
    starts: bool = False
    notes: Sequence[str] = ()


@dataclass(frozen=True)
class Plan:
    """A restore of whole volumes, and of instances, which are in the order in which they should start.

    Attributes:
        is_stack: A whole stack is restored. The restore then stops its instances by itself.
        newcomers: The instances that have joined that stack since the backup. They are stopped, and keep their data.
    """

    volumes: Sequence[PlannedVolume]
    instances: Sequence[PlannedInstance] = ()
    networks: NetworkPlan = field(default_factory=NetworkPlan)
    is_stack: bool = False
    newcomers: Sequence[Expanded] = ()

    @property
    def stopped(self) -> list[str]:
        """The IDs of the instances that the restore stops if they run."""
        return [*self.replaced, *(instance.id for instance in self.newcomers)] if self.is_stack else []

    @property
    def replaced(self) -> list[str]:
        """The IDs of the existing instances that the restore overwrites."""
        return [instance.id for instance in self.instances if instance.is_replaced]

    def with_fate(self, *fates: Fate) -> list[PlannedVolume]:
        """Return the volumes whose planned action is one of `fates`, such as `create` or `overwrite`."""
        return [volume for volume in self.volumes if volume.fate in fates]

    def changes(self, location: str, keeps_snapshot: bool) -> list[RestoreChange]:
        """Describe the plan for clients."""
        changes = []
        for instance in self.instances:
            fate: Fate = "overwrite" if instance.is_replaced else "create"
            spec = instance.spec
            change = RestoreChange(fate, "instance", spec.project, spec.name, warnings=[*instance.warnings])
            changes.append(msgspec.structs.replace(change, starts=instance.starts, notes=[*instance.notes]))
        for newcomer in self.newcomers:
            warnings = ["This instance has joined the stack since the backup. It keeps its data, and is left stopped"]
            changes.append(RestoreChange("stop", "instance", newcomer.project, newcomer.name, warnings=warnings))
        for volume in self.volumes:
            record = volume.record
            changes.append(
                RestoreChange(
                    volume.fate,
                    "volume",
                    record.project,
                    record.name,
                    volume.pool,
                    used_by=[*volume.others],
                    warnings=[*volume.warnings],
                )
            )
        return [
            msgspec.structs.replace(
                change, location=location, keeps_snapshot=keeps_snapshot and change.action == "overwrite"
            )
            for change in changes
        ] + _network_changes(self.networks)


def _network_changes(plan: NetworkPlan) -> list[RestoreChange]:
    project = plan.project
    renumbered = ["The network gets the subnet back that it had at the time of the backup"]
    return [
        *(RestoreChange("create", "network-acl", project, record.name) for record in plan.acls),
        *(RestoreChange("create", "network", project, network.name) for network in plan.created),
        *(RestoreChange("overwrite", "network", project, other.name, warnings=renumbered) for other in plan.renumbered),
        *_address_changes(plan),
    ]


def _address_changes(plan: NetworkPlan) -> list[RestoreChange]:
    """Describe each fixed address once. An address about which the plan only warns stays as it is."""
    restored = [saved.record.listen_address for saved in plan.addresses]
    changes = []
    for address in dict.fromkeys([*restored, *plan.existing, *plan.misdirected, *plan.unavailable]):
        warnings = plan.misdirected.get(address, [])
        if address in plan.unavailable:
            warnings = [plan.unavailable[address], *warnings]
        change = RestoreChange("skip", "address", plan.project, address, warnings=warnings)
        if address in plan.existing:
            change = msgspec.structs.replace(change, action="attach")
        elif address in restored:
            change = msgspec.structs.replace(change, action="create")
        changes.append(change)
    return changes


def with_stack_warning(changes: Sequence[RestoreChange], options: RestoreOptions) -> list[RestoreChange]:
    """Add a warning to a plan that restores only some services of a stack, because the others keep newer data."""
    restored = {change.name for change in changes if change.kind == "instance"}
    restored.update([options.name], *(change.used_by for change in changes if change.action == "overwrite"))
    first, *rest = changes
    if others := ", ".join(sorted(set(options.rest_of_stack) - restored)):
        warning = f"The other services of the stack are not restored, and keep their present data: {others}"
        first = msgspec.structs.replace(first, warnings=[*first.warnings, warning])
    return [first, *rest]


def location_of(view: View, member: int) -> str:
    """Return a member's name for `RestoreChange.location`."""
    return name_of(view, member) if is_clustered(view) else ""


def check_expected(options: RestoreOptions, changes: Sequence[RestoreChange]) -> None:
    """Raise PreconditionFailed if a restore would touch something that the client has not agreed to."""
    risky = (change for change in changes if change.action == "overwrite" or change.used_by or change.warnings)
    if options.expected is not None and any(change not in options.expected for change in risky):
        raise PreconditionFailed(
            "The plan of the restore has changed since it was shown. Repeat the command to see the new plan"
        )


def is_same_instance(present: Expanded, saved: SavedInstance) -> bool:
    """Return whether an instance is the one in a backup, or was restored from that one under the same name."""
    return present.id == saved.id or present.local.get(UUID) == saved.own.config.get(UUID)


def instance_warnings(present: Expanded, saved: SavedInstance, options: RestoreOptions) -> list[str]:
    """Return a warning if a restore would overwrite another instance that merely has the saved instance's name."""
    is_expected = options.is_copy or is_same_instance(present, saved)
    return (
        []
        if is_expected
        else ["This is a different instance from the one in the backup, although it has the same name"]
    )


def kept_protection(config: Mapping[str, str]) -> list[str]:
    """Return a note for the plan if the restored copy will be replicated or backed up, like its original."""
    schedule = config.get(SCHEDULE, "")
    kept = ["failover"] if is_true(config.get(FAILOVER)) else []
    kept += [f"the backup schedule {schedule}"] if schedule and not is_never(schedule) else []
    return [f"The copy keeps {' and '.join(kept)}, like its original"] if kept else []


def check_overwritable(existing: Existing, options: RestoreOptions) -> None:
    """Raise Invalid unless a restore may write into an existing volume."""
    remedy = f"To overwrite it anyway, add --overwrite-volume {quote_word(existing.label)}"
    if existing.elsewhere and not (existing.is_shared and options.stack):  # A stack fetches its volumes.
        raise Invalid(
            f'Volume "{existing.label}" is on {existing.elsewhere}. Restore the backup on that member, or use --name '
            "to restore a copy"
        )
    if existing.label in options.overwrite_volumes or (existing.is_same and not options.name):
        return
    if existing.others:
        raise Invalid(
            f'Volume "{existing.label}" is now used by {", ".join(existing.others)}. {remedy}, or use --name to '
            "restore a copy"
        )
    if not (existing.is_same or existing.is_own):
        raise Invalid(
            f'Volume "{existing.label}" is not the one in the backup, but a different volume with the same name. '
            f"{remedy}"
        )


def fate_of(existing: Existing | None, options: RestoreOptions, *, has_data: bool) -> Fate:
    """Decide what happens to a volume of a backup.

    Args:
        has_data: The backup has its files. Otherwise it had opted out.

    Raises:
        AlreadyExists: The options do not say what to do with `existing`.
        Invalid: They ask for something that is not safe or not possible.
        Forbidden: The client may not create the volume.
    """
    if existing is None and not options.may_create_volumes:
        raise Forbidden(
            "not authorized: the instance needs a new volume, which takes can_create_storage_volumes: "
            "ask an administrator"
        )
    if existing is None:
        return "create" if has_data else "create-empty"
    if has_data and options.replace and not options.keep_volumes:
        check_overwritable(existing, options)
        return "overwrite"
    is_rightful = existing.is_own or not existing.others or (existing.is_same and not options.is_copy)
    if not options.keep_volumes and (has_data or not is_rightful):
        raise AlreadyExists(_exists_error(existing, options))
    if existing.elsewhere and not existing.is_shared:
        raise Invalid(
            f'Volume "{existing.label}" is on {existing.elsewhere}. Restore the instance there, because the instance '
            "needs that volume"
        )
    return "attach"


def _exists_error(existing: Existing, options: RestoreOptions) -> str:
    if existing.others and not existing.is_own and (options.is_copy or not existing.is_same):
        shared = ", or --keep-volumes to share it" if options.name else ""
        return (
            f'Volume "{existing.label}" exists and is used by {", ".join(existing.others)}. Use --name to restore a '
            f"copy{shared}"
        )
    kept = ", --keep-volumes to attach it as it is" if options.name else ""
    return f'Volume "{existing.label}" exists. Use --replace to overwrite it{kept}, or --name to restore a copy'


def describe(view: View, member: int, project: str, id: str, own: Collection[str], *, is_same: bool) -> Existing:
    """Describe the existing volume `id`, which a restore into `project` on `member` would overwrite or attach.

    `own` has the IDs of the instances that are being restored.
    """
    pool, record = volumes_db.locate(view, id)
    users = list(disks.users(view, id))
    others = {user.name if user.project == project else "another project" for user in users if user.id not in own}
    return Existing(
        id=id,
        pool=pool,
        record=record,
        is_same=is_same,
        is_own=any(user.id in own for user in users),
        others=sorted(others),
        elsewhere="" if record.member == member else name_of(view, record.member),
        is_shared=disks.by_name(view, project, member, pool, record.name).is_shared,
    )


class Planner:
    """Plans a restore on a member. Methods raise NodeError if it must be refused."""

    def __init__(self, view: View, member: int, manifest: Manifest, options: RestoreOptions) -> None:
        self._view = view
        self._member = member
        self._manifest = manifest
        self._options = options
        self._project = effective_project(view, options.project, VOLUMES_FEATURE)
        self._names = dict(options.other_names)
        """The name of each instance to restore, by its saved ID. Likewise `_present`, for those that exist."""
        if manifest.instance and options.name:
            self._names[manifest.instance.id] = options.name
        self._saved = manifest.instances
        """All instances of the backup, including those that are not restored."""
        if not options.is_copy:
            self._follow_renames()
        ids = {saved: view.find(INSTANCES.kind, name, options.project) for saved, name in self._names.items()}
        self._present = {saved: expand(view, id) for saved, id in ids.items() if id}
        self._copies_stack = bool(options.stack) and options.is_copy
        self._networks = {network.name: network for network in manifest.networks}
        """The stack's own networks as they are to be, by their saved names."""
        if self._copies_stack and manifest.instance:
            stack = manifest.instance.stack
            self._networks = {
                saved.name: stack_copy.network_for(saved, stack, options.stack) for saved in manifest.networks
            }

    def _follow_renames(self) -> None:
        """Find the saved instances by UUID. The catalogue misses a rename once a restore has given them new IDs."""
        for saved in (instance for instance in self._saved if instance.id in self._names):
            holder = identity.holder_in(self._view, self._options.project, saved.own.config.get(UUID, ""))
            if holder is None or (name := expand(self._view, holder).name) == self._names[saved.id]:
                continue
            if saved is not self._manifest.instance:
                self._names[saved.id] = name
            elif self._options.is_named and not self._options.stack:
                self._options = replace(self._options, is_copy=True, keep_addresses=False)
                return
            else:
                self._names[saved.id] = name
                self._options = replace(self._options, name=name)

    def plan(self) -> Plan:
        """Return the plan for instances with their volumes, or for volumes alone."""
        options = self._options
        if options.volume or self._manifest.instance is None:
            return Plan([self._volume(volume, has_data=True) for volume in self._manifest.select(options.volume)])
        named = self._manifest.instance
        if not options.stack:
            self._leave_out_rest_of_stack()
        spared = self._spare_former_members()
        newcomers = self._check_stack() if options.stack else []
        self._manifest = self._manifest.with_others(
            [other for other in self._manifest.others if other.id in self._names]
        )
        for saved in self._manifest.instances:
            if saved.id in self._present:
                self._check_replaceable(self._present[saved.id], saved)
        volumes = [self._volume(volume, has_data=True) for volume in self._manifest.volumes]
        volumes += [
            self._volume(volume, has_data=False) for volume in self._manifest.missing() if self._needs_own(volume)
        ]
        in_order = sorted(self._manifest.instances, key=_start_order)
        instances = [self._instance(instance, volumes, spared if instance is named else []) for instance in in_order]
        networks = self._plan_networks(instances)
        if options.stack and not options.is_copy and networks.project:
            networks = self._with_ports(networks, instances, [newcomer.id for newcomer in newcomers])
        if not options.is_copy and networks.project:
            networks = self._with_load_balancers(networks, instances)
        instances = [self._with_network_warnings(instance, networks) for instance in instances]
        return Plan(volumes, instances, networks, bool(options.stack), newcomers)

    def _leave_out_rest_of_stack(self) -> None:
        """Restore a single service only with the instances that share its volumes."""
        manifest = self._manifest
        if any(instance.stack for instance in manifest.instances):
            self._manifest = manifest.with_others(manifest.sharing_volumes())
            ids = {instance.id for instance in self._manifest.instances}
            self._names = {id: name for id, name in self._names.items() if id in ids}
            self._present = {id: present for id, present in self._present.items() if id in ids}

    def _stack_for(self, saved: SavedInstance) -> str:
        """Return the name of the stack that a saved instance is in after the restore of a whole stack, or ""."""
        assert self._manifest.instance is not None
        return saved.stack and stack_copy.renamed(saved.stack, self._manifest.instance.stack, self._options.stack)

    def _check_stack(self) -> list[Expanded]:
        """Refuse to mix a stack with something else, and return the instances that have joined it since the backup."""
        options = self._options
        ids = stacks.instance_ids(self._view, options.project, options.stack)
        if ids and not options.replace:
            raise AlreadyExists(f'Stack "{options.stack}" exists. Use --replace to overwrite it, or --name for a copy')
        if len(set(self._names.values())) < len(self._names):
            raise Invalid(
                f'Two instances would have the same name in stack "{options.stack}". Rename one of them first'
            )
        for saved in self._manifest.instances:
            present = self._present.get(saved.id)
            if present and saved.stack and stacks.name_of(present.record) != self._stack_for(saved):
                raise AlreadyExists(
                    f'Instance "{present.name}" exists, and is not in stack "{self._stack_for(saved)}". If the '
                    f"instance belongs in that stack, set its {STACK}. Otherwise use --name to restore a copy of the "
                    "stack"
                )
        restored = {present.id for present in self._present.values()}
        return [expand(self._view, id) for id in ids if id not in restored]

    def _plan_networks(self, instances: Sequence[PlannedInstance]) -> NetworkPlan:
        """Plan the networks of a whole stack, or of services that return to their own stack."""
        options = self._options
        if options.is_copy and not options.stack:
            return NetworkPlan()
        devices = [device for instance in instances for device in self._devices(instance.spec).values()]
        returning = [] if options.is_copy else [instance for instance in instances if not instance.is_replaced]
        planned = stack_networks.plan(
            self._view,
            options.project,
            self._manifest,
            list(self._networks.values()),
            devices,
            {instance.saved.own.name: instance.spec.name for instance in returning},
            may_renumber=bool(options.stack) and options.may_edit_networks,
        )
        has_own = network_project(self._view, options.project) == options.project
        if has_own and (options.may_create_networks or not (planned.created or planned.acls)):
            return planned
        if options.stack and not has_own and self._networks:
            raise Invalid(
                f'The stack has networks of its own, which project "{options.project}" cannot have. Use a project '
                "with features.networks=true"
            )
        if options.stack and has_own:
            raise Forbidden("not authorized: the stack's networks must be created again: ask an administrator")
        return NetworkPlan()

    def _with_ports(self, networks: NetworkPlan, instances: Sequence[PlannedInstance], new: list[str]) -> NetworkPlan:
        """Give a stack's services their ports back. `new` has the IDs of the instances that have joined the stack."""
        names = {instance.saved.own.name: instance.spec.name for instance in instances}
        in_stack = [*new, *(instance.id for instance in instances)]
        yielding = in_stack if self._options.may_edit_networks else []
        return stack_networks.with_ports_of_stack(self._view, networks, self._manifest, names, yielding, new)

    def _with_load_balancers(self, networks: NetworkPlan, instances: Sequence[PlannedInstance]) -> NetworkPlan:
        """Give the restored instances their places in load balancers back."""
        names = {instance.saved.own.name: instance.spec.name for instance in instances}
        created = {instance.saved.own.name: instance.spec.name for instance in instances if not instance.is_replaced}
        replaced = {saved: name for saved, name in names.items() if self._options.stack and saved not in created}
        return stack_networks.with_load_balancers(self._view, networks, self._manifest, created, replaced)

    def _with_network_warnings(self, instance: PlannedInstance, networks: NetworkPlan) -> PlannedInstance:
        created = {network.name for network in networks.created}
        nics = {name: nic for name, nic in instance.spec.devices.items() if nic.get("network") not in created}
        missing = missing_networks(self._view, instance.spec.project, nics)
        if missing and instance.starts:  # The other services would run without this one.
            raise Invalid(
                f'Cannot start "{instance.spec.name}": {missing[0]}. Create the network first, or use --no-start'
            )
        return replace(instance, warnings=[*instance.warnings, *missing])

    def _devices(self, spec: InstanceSpec) -> Devices:
        """Return the devices of an instance together with those of its profiles."""
        profiles = [profile for _id, profile in find_profiles_for_create(self._view, spec.project, spec.profiles or [])]
        return apply_profiles(profiles, {}, spec.devices)[1]

    def _spare_former_members(self) -> list[str]:
        """Leave the instances that no longer attach a shared volume out of a restore in place, and return warnings."""
        manifest = self._manifest
        saved = (*manifest.volumes, *manifest.left_out)
        shared = {self._volume_name(volume) for volume in saved if len(manifest.users_of(volume)) > 1}
        warnings = []
        if self._options.replace:
            for other in manifest.others:
                present = self._present.get(other.id)
                is_in_stack = bool(self._options.stack and other.stack)
                if (
                    present
                    and not is_in_stack
                    and shared.isdisjoint(disk.name for disk in disks.of_instance(self._view, present))
                ):
                    del self._names[other.id], self._present[other.id]
                    warnings.append(
                        f"Instance {present.name} no longer shares its volumes with the restored instance, and is not "
                        "restored"
                    )
        return warnings

    def _instance(self, saved: SavedInstance, volumes: Sequence[PlannedVolume], warnings: list[str]) -> PlannedInstance:
        spec = self._spec(saved, volumes)
        warnings = [*warnings]
        if self._options.is_copy and not self._options.keep_addresses:
            spec, losses = self._apart_from_live_data(spec, saved, volumes)
            warnings += losses
        if self._copies_stack:
            networks = {name: network.name for name, network in self._networks.items()}
            spec, losses = stack_copy.isolated(spec, self._devices(spec), saved, self._stack_for(saved), networks)
            warnings += losses
        starts = self._options.start and saved.was_running
        if present := self._present.get(saved.id):
            warnings += instance_warnings(present, saved, self._options)
            return PlannedInstance(saved, spec, present.id, True, [*self._losses(present, spec), *warnings], starts)
        notes = kept_protection(spec.config) if self._options.is_copy else []
        return PlannedInstance(saved, spec, str(uuid.uuid4()), warnings=warnings, starts=starts, notes=notes)

    def _apart_from_live_data(
        self, spec: InstanceSpec, saved: SavedInstance, volumes: Sequence[PlannedVolume]
    ) -> tuple[InstanceSpec, list[str]]:
        """Return the specification of a copy that cannot write to live data, and a warning for each changed disk."""
        is_in_stack = bool(saved.stack) or self._copies_stack
        writable = [volume for volume in volumes if not (is_in_stack and self._is_live(volume))]
        places = {(volume.pool, volume.record.name) for volume in writable}
        devices = self._devices(spec)
        changed, warnings = stack_copy.harmless_disks(devices, saved.expanded_devices, places, is_in_stack=is_in_stack)
        return replace(spec, devices={**spec.devices, **changed}), warnings

    def _is_live(self, volume: PlannedVolume) -> bool:
        """Return whether a copy attaches its original's volume, which a restore or a move may have given a new ID."""
        is_shared = self._options.keep_volumes and bool(volume.others)
        return volume.fate == "attach" and (volume.id == volume.saved.id or is_shared)

    def _losses(self, present: Expanded, spec: InstanceSpec) -> list[str]:
        """Describe the volumes and the snapshot schedule that an instance loses with the saved configuration."""
        profiles = [profile for _id, profile in find_profiles_for_create(self._view, spec.project, spec.profiles or [])]
        config, devices = apply_profiles(profiles, spec.config, spec.devices)
        restored = disks.resolve(self._view, spec.project, self._member, devices)
        lost = disks.lost(disks.of_instance(self._view, present), restored)
        losses = [f"Volume {disk.pool}/{disk.name} is detached, and keeps its data" for disk in lost]
        schedule = config.get(_SNAPSHOT_SCHEDULE, "")
        if schedule != present.config.get(_SNAPSHOT_SCHEDULE, ""):
            losses.append(f"{_SNAPSHOT_SCHEDULE} is " + (f"set to {schedule}" if schedule else "unset"))
        return losses

    def _check_replaceable(self, present: Expanded, saved: SavedInstance) -> None:
        name = present.name
        if not self._options.replace and name != self._options.name:
            raise AlreadyExists(
                f'Instance "{name}" of the same backup exists. Use --keep-volumes to restore only '
                f'"{self._options.name}" and attach the present volumes, --replace to overwrite all instances of the '
                "backup, or --name to restore copies"
            )
        if not self._options.replace:
            raise AlreadyExists(f'Instance "{name}" exists. Use --replace to overwrite it, or --name to restore a copy')
        if present.record.member != self._member:
            member = name_of(self._view, present.record.member)
            raise Invalid(f'Instance "{name}" is on {member}: replace it there, or use --name to restore a copy')
        if present.type != saved.type:
            raise Invalid(
                f'Cannot replace "{name}" with an instance of type "{saved.type}". Use --name to restore under a new '
                "name"
            )
        if is_true(present.config.get("security.protection.delete")):
            raise Invalid(f'Cannot replace "{name}": it is protected by security.protection.delete')

    def _needs_own(self, saved: SavedVolume) -> bool:
        """Return whether an instance needs a decision about a volume that the backup leaves out."""
        if saved.record.content_type == "iso":  # It cannot be written, and an empty one is of no use.
            return False
        attached = (disk for instance in self._manifest.instances for disk in instance.disks_of(saved).values())
        is_written = any(not is_true(disk.get("readonly")) for disk in attached)
        return is_written or self._by_name(saved.pool, saved.record.name) != saved.id

    def _volume_name(self, saved: SavedVolume) -> str:
        return self._options.volume_names.get(saved.id) or self._options.volume_prefix + self._last_name(saved)

    def _volume(self, saved: SavedVolume, *, has_data: bool) -> PlannedVolume:
        name = self._volume_name(saved)
        volumes_db.check_new("custom", name)
        existing = self.existing(saved, name, has_data=has_data)
        fate = fate_of(existing, self._options, has_data=has_data)
        if existing:
            record = _volume_record(self._view, saved.record, existing.pool, self._project, name)
            return PlannedVolume(saved, fate, existing.id, existing.pool, record, existing.others, existing.warnings)
        pool = self._pool(saved.pool)
        if not saved.id and (limit := limits.disk_limit_key(self._view, self._project, pool)):
            raise Invalid(
                f'Volume "{pool}/{name}" was missing at the time of the backup, and project "{self._project}" needs '
                f"its size for {limit}. Create the volume with a size, then repeat the command"
            )
        record = _volume_record(self._view, saved.record, pool, self._project, name)
        if not has_data:
            config = {key: value for key, value in record.config.items() if key not in keys.IDMAP_KEYS}
            record = msgspec.structs.replace(record, config=config)
        original = None if self._options.is_copy or not self._options.name else self._record(saved)
        place = original and location_of(self._view, original.member)
        warnings = [f"The volume that was attached still exists{place and f' on {place}'}"] if original else []
        return PlannedVolume(saved, fate, str(uuid.uuid4()), pool, record, warnings=warnings)

    def existing(self, saved: SavedVolume, name: str, *, has_data: bool = True) -> Existing | None:
        """Return the existing volume that has the name under which a saved volume would be restored."""
        options = self._options
        id = ""
        # Otherwise the client may want a second volume beside it, in another pool or on another member.
        if options.replace or options.keep_volumes or options.path or not has_data:
            id = self._successor(saved, name, is_anywhere=has_data) or self._by_name(saved.pool, name)
        id = id or self._by_name(self._pool(saved.pool), name)
        if not id:
            return None
        own = [instance.id for instance in self._present.values()]
        # Backups without `Manifest.left_out` do not know the ID.
        return describe(self._view, self._member, options.project, id, own, is_same=saved.id in ("", id))

    def _successor(self, saved: SavedVolume, name: str, *, is_anywhere: bool) -> str:
        """Return the ID of the saved volume itself, or of what a move to another pool has made of it, or ""."""
        for instance in (candidate for candidate in self._manifest.instances if candidate.id in self._present):
            for disk in disks.of_instance(self._view, self._present[instance.id]):
                if disk.device in instance.disks_of(saved) and disk.name == name and disk.volume:
                    return disk.volume
        record = self._record(saved)
        return saved.id if record and record.name == name and (is_anywhere or record.member == self._member) else ""

    def _record(self, saved: SavedVolume) -> Volume | None:
        with suppress(NotFound):
            record = volumes_db.locate(self._view, saved.id)[1]
            return record if record.project == self._project and record.phase == "created" else None
        return None

    def _last_name(self, saved: SavedVolume) -> str:
        return (self._record(saved) or saved.record).name

    def _by_name(self, pool: str, name: str) -> str:
        return disks.by_name(self._view, self._options.project, self._member, pool, name).volume

    def _pool(self, saved: str) -> str:
        if self._options.pool:
            return self._view.get_by_name(POOLS, self._options.pool)[1].name
        return importer.choose_pool(self._view, self._options.project, saved)

    def _spec(self, saved: SavedInstance, volumes: Sequence[PlannedVolume]) -> InstanceSpec:
        """Return the specification of the restored instance, with its disks on the planned volumes."""
        view = self._view
        options = self._options
        spec = importer.spec_from_backup(options.project, saved.own.name, saved.own, "")
        spec = replace(spec, type=saved.type, volume=saved.volume, volume_description=saved.volume_description)
        spec = _without_missing_profiles(view, spec, saved)
        spec = replace(spec, name=self._names[saved.id], is_returning=not options.is_copy)
        spec = replace(spec, alias_sharers=_alias_sharers(saved, self._saved))
        replaced = self._present.get(saved.id)
        if replaced and not is_same_instance(replaced, saved) and options.is_copy:
            config, own_devices = identity.keep_present(replaced, spec.config, spec.devices)
            spec = replace(spec, config=config, devices=own_devices)
        elif not options.keep_addresses:  # A copy is a new member of its placement group.
            spec = replace(as_copy(spec, own_disks=spec.devices), is_restored=False)
        profiles = [profile for _id, profile in find_profiles_for_create(view, spec.project, spec.profiles or [])]
        expanded = apply_profiles(profiles, {}, spec.devices)[1]
        pool = self._present[saved.id].record.pool if saved.id in self._present else self._pool(saved.pool)
        devices = dict(spec.devices)
        if not any(disk.get("path") == "/" and disk.get("pool") == pool for disk in expanded.values()):
            devices = dict(importer.override_root_pool(view, spec, pool))
        resolved = disks.resolve(view, spec.project, self._member, expanded)
        present = {disk.device: (disk.pool, disk.name) for disk in resolved}
        if options.is_copy:  # A profile may have attached one of the original's volumes since the backup.
            copies = {volume.saved.id: volume for volume in volumes if volume.saved.id not in ("", volume.id)}
            for attached in resolved:
                if copy := copies.get(attached.volume):
                    devices[attached.device] = _attaching(expanded[attached.device], copy)
        for volume in volumes:
            for name, disk in saved.disks_of(volume.saved).items():
                if present.get(name) != (volume.pool, volume.record.name):
                    devices[name] = _attaching(disk, volume)
                if self._is_live(volume) and saved.stack and not options.keep_addresses:
                    devices |= identity.with_read_only_volumes({name: devices.get(name, disk)})
        return replace(spec, devices=devices)


def _attaching(disk: Mapping[str, str], volume: PlannedVolume) -> dict[str, str]:
    """Return a disk device that attaches a planned volume instead of its present source."""
    return {**disk, "pool": volume.pool, "source": renamed_source(disk, volume.record.name)}


def _alias_sharers(saved: SavedInstance, instances: Iterable[SavedInstance]) -> list[str]:
    """Return the UUIDs of the instances of a backup that have a DNS alias in common with `saved`."""

    def aliases(instance: SavedInstance) -> set[str]:
        return {alias for nic in instance.expanded_devices.values() for alias in dns_aliases.of_nic(nic)}

    own = aliases(saved)
    return [other.own.config[UUID] for other in instances if UUID in other.own.config and own & aliases(other)]


def _start_order(saved: SavedInstance) -> tuple[int, str]:
    return -int(saved.expanded_config.get(groups.START_PRIORITY) or 0), saved.own.name


def _volume_record(view: View, saved: Volume, pool: str, project: str, name: str) -> Volume:
    """Return the record of a restored volume, with the keys that its new pool supports."""
    config = keys.known_volume_keys(saved.keys_of(view.get_by_name(POOLS, pool)[1].driver), saved.config)
    return msgspec.structs.replace(saved, name=name, project=project, config=config)


def _without_missing_profiles(view: View, spec: InstanceSpec, saved: SavedInstance) -> InstanceSpec:
    """Turn the settings of the profiles that no longer exist into the instance's own."""
    owner = effective_project(view, spec.project, PROFILES_FEATURE)
    missing = [profile for profile in saved.profiles if view.find(PROFILES.kind, profile.name, owner) is None]
    config = {key: saved.expanded_config[key] for profile in missing for key in profile.config}
    devices = {name: saved.expanded_devices[name] for profile in missing for name in profile.devices}
    profiles = [profile.name for profile in saved.profiles if profile not in missing]
    config, devices = applicability.select(spec.type, config, devices)
    config |= spec.config
    devices |= saved.own.devices
    return replace(spec, config=config, devices=devices, profiles=profiles, source_config=(config, devices))
