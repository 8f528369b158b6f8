"""Choose the backups from which a disaster recovery restores a cluster's instances, volumes and images."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

from lxdnode.drivers.storage.base import ContentType
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.images import db as image_db
from lxdnode.node.members import db as member_db
from lxdnode.node.offsite_backups.manifest import ListedBackup, SavedCluster, SavedObject, SavedPool
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.offsite_backups import Backup, Kind, stored_id
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import View

_Identity = tuple[Kind, str]


class EmptyVolume(msgspec.Struct):
    """A volume that has opted out of backups, and without which its instances would not start."""

    pool: str
    content_type: ContentType
    description: str
    config: dict[str, str]


class Step(msgspec.Struct):
    """One restore in a plan. Times are Unix timestamps, and `size` is in bytes.

    Attributes:
        source: Name of the member that had the object.
        member: Name of the member that gets it.
        backup: ID of the backup, or "" if the step creates `empty`.
        volume: The saved ID of the volume, if only that is restored.
        volume_names: The names of volumes by saved ID. Volumes of different members can have had the same name.
    """

    kind: Kind
    project: str
    name: str
    source: str
    member: str
    is_done: bool
    backup: str = ""
    created_at: float = 0.0
    size: int = 0
    was_running: bool = False
    volume: str = ""
    volume_names: dict[str, str] = {}
    empty: EmptyVolume | None = None


class Plan(msgspec.Struct):
    """What a disaster recovery does.

    Attributes:
        configuration: ID of the backup of the database, which is from the Unix time `created_at`.
        is_begun: The database has been restored.
        members: The new member for each old one, by name.
        lost: The objects that have no backup.
    """

    configuration: str
    created_at: float
    is_begun: bool
    members: dict[str, str]
    pools: list[SavedPool]
    steps: list[Step]
    lost: list[str]


@dataclass(frozen=True)
class _Choice:
    """An object as it was last known, and its newest backup, in which it has the ID `saved_id`."""

    object: SavedObject
    entry: ListedBackup
    saved_id: str


class Planner:
    """Plans the restore of each object that had not been deleted, under its last name and from its newest backup.

    Args:
        view: The restored database, or None if the recovery has not begun.
        members: The new member for each old one, by name.
        configuration: The backup that `saved` is from.
    """

    def __init__(self, view: View | None, members: dict[str, str], saved: SavedCluster, configuration: Backup) -> None:
        self._view = view
        self._members = members
        self._saved = saved
        self._configuration = configuration
        self._volumes: dict[str, _Choice] = {}
        """The choice for each volume, by its IDs in the configuration and in the backup."""
        self._volume_steps: dict[str, Step] = {}
        """Likewise, by the ID of the choice's object."""
        self._taken: set[tuple[str, ...]] = set()
        self._newest_of_stacks: dict[tuple[str, str], Backup] = {}
        """The newest backup of each stack, by (project, name)."""

    def plan(self, entries: Sequence[ListedBackup]) -> Plan:
        """Return the plan for a cluster's complete backups, which are ordered oldest first."""
        choices, lost = self._choose(entries)
        choices.sort(key=lambda choice: choice.entry.backup.order, reverse=True)
        volumes = [choice for choice in choices if choice.object.kind == "volume"]
        self._volumes = {id: choice for choice in volumes for id in (choice.object.id, choice.saved_id)}
        images = [self._image_step(choice) for choice in choices if choice.object.kind == "image"]
        instances = [self._instance_step(choice) for choice in choices if choice.object.kind == "instance"]
        for choice in volumes:
            self._volume_step(choice, choice.entry.backup.location)
        # An instance brings the volumes of its backup, unless a crash came between its creation and theirs.
        # Those of a group come first, because each of its instances is a step of its own.
        alone = {entry.backup.id for entry in entries if not entry.backup.group}
        bringing = {step.backup for step in instances if not step.is_done} & alone
        separate = [step for step in self._volume_steps.values() if step.backup not in bringing]
        empty = [self._empty_step(saved) for saved in lost if saved.excluded]
        return Plan(
            configuration=self._configuration.id,
            created_at=self._configuration.created_at,
            is_begun=self._view is not None,
            members=self._members,
            pools=self._saved.pools,
            steps=[*images, *empty, *separate, *instances],
            lost=[f"{saved.kind} {saved.project}/{saved.name}" for saved in lost if not saved.excluded],
        )

    def _choose(self, entries: Sequence[ListedBackup]) -> tuple[list[_Choice], list[SavedObject]]:
        """Return the objects that have a backup, and those that have none."""
        known = {_identity(saved): saved for saved in self._saved.objects}
        newest = {
            _identity(saved): _Choice(saved, entry, saved.id) for entry in entries for saved in _objects_in(entry)
        }
        choices = []
        deleted: dict[tuple[str, ...], _Choice] = {}
        for identity, choice in sorted(newest.items(), key=lambda item: item[1].entry.backup.order):
            if choice.entry.backup.order > self._configuration.order:
                choices.append(choice)
            elif identity in known:
                choices.append(_Choice(known[identity], choice.entry, choice.saved_id))
            else:
                deleted[_place(choice.object)] = choice
                deleted[*_place(choice.object), choice.object.location] = choice
        lost = []
        used = set()
        for saved_object in (saved for identity, saved in known.items() if identity not in newest):
            # A restored object has a new ID. Until its next backup, it relies on those of its predecessor.
            former = deleted.get((*_place(saved_object), saved_object.location)) or deleted.get(_place(saved_object))
            if former is None or former.saved_id in used:
                lost.append(saved_object)
            else:
                used.add(former.saved_id)
                choices.append(_Choice(saved_object, former.entry, former.saved_id))
        return choices, lost

    def _step(self, choice: _Choice, name: str, source: str, is_done: bool) -> Step:
        saved = choice.object
        backup = choice.entry.backup
        member = self._members[source]
        return Step(saved.kind, saved.project, name, source, member, is_done, backup.id, backup.created_at, backup.size)

    def _image_step(self, choice: _Choice) -> Step:
        image = choice.object
        is_done = self._view is not None and image.project in image_db.projects_with(self._view, image.id)
        return self._step(choice, image.name, choice.entry.backup.location, is_done)

    def _instance_step(self, choice: _Choice) -> Step:
        backup = choice.entry.backup
        project = choice.object.project
        # A newer instance can have taken the name after the configuration was saved.
        name = self._unique(choice.object.name, backup.id, "instance", project)
        view = self._view
        instance = view and view.get(INSTANCES, view.find(INSTANCES.kind, name, project) or "")
        source = backup.location
        is_current = True
        if backup.stack:
            # An instance that its stack's newest backup lacks had been removed. It joins the others, but stays stopped.
            newest = self._newest_of_stacks.setdefault((project, backup.stack), backup)
            source = newest.location
            is_current = stored_id(backup.id) == stored_id(newest.id)
        step = self._step(choice, name, source, bool(instance and instance.phase != "pending"))
        step.was_running = backup.was_running and name == choice.object.name and is_current
        for volume in _objects_in(choice.entry):
            if volume.kind == "volume":  # If it was deleted later, the saved configuration still needs it.
                own = self._volumes.setdefault(volume.id, _Choice(volume, choice.entry, volume.id))
                if backup.stack and is_current:  # A newer backup of the volume alone would not match the rest.
                    own = _Choice(own.object, choice.entry, volume.id)
                step.volume_names[volume.id] = self._volume_step(own, source).name
        return step

    def _volume_step(self, choice: _Choice, source: str) -> Step:
        """Return the step for a volume. The first call puts it with the workloads of the old member `source`."""
        volume = choice.object
        if volume.id not in self._volume_steps:
            name = self._unique(volume.name, source, "volume", volume.project, volume.pool, self._members[source])
            step = self._step(choice, name, source, self._has_volume(volume, name, source))
            step.volume = choice.saved_id
            step.volume_names = {choice.saved_id: name}
            self._volume_steps[volume.id] = step
        return self._volume_steps[volume.id]

    def _empty_step(self, volume: SavedObject) -> Step:
        record = volume.excluded
        assert record is not None
        source = volume.location
        name = self._unique(volume.name, source, "volume", volume.project, volume.pool, self._members[source])
        config = {key: value for key, value in record.config.items() if key not in IDMAP_KEYS}
        empty = EmptyVolume(volume.pool, record.content_type, record.description, config)
        is_done = self._has_volume(volume, name, source)
        return Step("volume", volume.project, name, source, self._members[source], is_done, empty=empty)

    def _unique(self, name: str, suffix: str, *scope: str) -> str:
        while (*scope, name) in self._taken:
            name = f"{name}-{suffix}"
        self._taken.add((*scope, name))
        return name

    def _has_volume(self, volume: SavedObject, name: str, source: str) -> bool:
        if self._view is None:
            return False
        number = member_db.get_by_name(self._view, self._members[source]).number
        return volumes_db.find(self._view, volume.project, {"pool": volume.pool, "source": name}, number) is not None


def _objects_in(entry: ListedBackup) -> Iterator[SavedObject]:
    series = entry.series
    if series.kind in ("instance", "image"):
        yield SavedObject(series.kind, series.subject, series.project, series.name)
    for volume in entry.backup.volumes:
        yield SavedObject("volume", volume.id, volume.project, volume.name, volume.pool, entry.backup.location)


def _identity(saved: SavedObject) -> _Identity:
    """Identify an object, also across a rename or a move to another project. Only an image can be in several."""
    return saved.kind, f"{saved.project}/{saved.id}" if saved.kind == "image" else saved.id


def _place(saved: SavedObject) -> tuple[str, ...]:
    return saved.kind, saved.project, saved.pool, saved.name
