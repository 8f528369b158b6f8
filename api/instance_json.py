"""Render instances, snapshots and backups as API objects, caching each instance's JSON to keep long lists fast."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from lxdnode.api import config_secrets
from lxdnode.api.types.backups import Backup, LegacyBackup
from lxdnode.api.types.instances import Instance, Snapshot
from lxdnode.node.auth.grants import Grants
from lxdnode.node.instances import endpoints, snapshot_db
from lxdnode.node.instances.failures import failure_of
from lxdnode.node.machinery.timeutil import ZERO_TIME, to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import (
    ERROR,
    FAILURES,
    INSTANCES,
    STATUS,
    STATUS_CODES,
    Expanded,
    Status,
    displayed_state,
    expand,
)
from lxdnode.node.records.instances import Backup as BackupRecord
from lxdnode.node.records.instances import Instance as InstanceRecord
from lxdnode.node.records.instances import Snapshot as SnapshotRecord
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.store.tables import View

_encoder = msgspec.json.Encoder()
_Key = tuple[object, ...]


@dataclass(frozen=True)
class LiveState:
    """Member availability and instance power states that this member knows but the database does not.

    Attributes:
        members: IDs of the members that are responding.
        states: Power states of local instances that are not yet committed, by instance ID.
        stored: Uncommitted `stateful` flags, by instance ID.
    """

    members: Collection[int]
    states: Mapping[str, str]
    stored: Mapping[str, bool]

    def state(self, view: View, id: str) -> str:
        """Return an instance's power state, or Error if its member is offline."""
        instance = view.get(INSTANCES, id)
        if instance is None or instance.member not in self.members:
            return ERROR
        return self.states.get(id) or (view.get(STATUS, id) or Status()).state


class InstanceJsonCache:
    """Cache of instance JSON by ID, invalidated by the revisions of the records it was rendered from."""

    def __init__(self) -> None:
        self._complete: dict[str, tuple[_Key, bytes]] = {}
        self._redacted: dict[str, tuple[_Key, bytes]] = {}

    def render(self, view: View, id: str, live_state: LiveState, grants: Grants) -> bytes:
        """Return an instance's API object as JSON, from the cache if it is current."""
        instance = view.get(INSTANCES, id)
        assert instance is not None
        key = _key(view, id, instance, live_state)
        cache = self._complete if config_secrets.may_read(grants, instance.project, id) else self._redacted
        known = cache.get(id)
        if known is not None and known[0] == key:
            return known[1]
        text = _encoder.encode(render_instance(view, expand(view, id), live_state, grants))
        cache[id] = (key, text)
        existing = view.raw_records(INSTANCES.name, "")
        if len(cache) > 2 * len(existing):  # Amortized O(1), because at least half of the entries go.
            for deleted in [cached for cached in cache if cached not in existing]:
                del cache[deleted]
        return text

    def render_all(
        self,
        view: View,
        ids: list[str],
        live_state: LiveState,
        grants: Grants,
        more: Callable[[str], Mapping[str, Any]] | None = None,
    ) -> Iterator[msgspec.Raw]:
        """Yield the API objects of instances as JSON. `more` returns extra fields for an instance ID."""
        for id in ids:
            text = self.render(view, id, live_state, grants)
            yield msgspec.Raw(text if more is None else text[:-1] + b"," + _encoder.encode(more(id))[1:])


def _key(view: View, id: str, instance: InstanceRecord, live_state: LiveState) -> _Key:
    profiles = (view.revision(PROFILES, profile) for profile in instance.profiles)
    member = view.revision(MEMBERS, str(instance.member))
    own = (view.revision(INSTANCES, id), view.revision(STATUS, id), view.revision(FAILURES, id), member)
    live = (instance.member in live_state.members, live_state.states.get(id), live_state.stored.get(id))
    return (*own, *live, *profiles, endpoints.dependencies(view, id))


def render_instance(view: View, instance: Expanded, live_state: LiveState, grants: Grants) -> Instance:
    """Build the API object of an instance, as a client with `grants` may see it."""
    record, status = instance.record, instance.status
    state = displayed_state(instance, live_state.state(view, instance.id))
    rendered = Instance(
        type=instance.type,
        architecture=record.architecture,
        config=instance.local,
        devices=record.devices,
        ephemeral=record.ephemeral,
        profiles=instance.profiles,
        stateful=live_state.stored.get(instance.id, status.stateful),
        description=record.description,
        created_at=to_datetime(record.created_at),
        expanded_config=instance.config,
        expanded_devices=instance.devices,
        name=record.name,
        status=state,
        status_code=STATUS_CODES[state],
        last_used_at=to_datetime(status.last_used_at),
        location=name_of(view, record.member),
        project=record.project,
        failure=failure_of(view, instance) or msgspec.UNSET,
        stack=stacks.name_of(record) or msgspec.UNSET,
        endpoints=endpoints.of_instance(view, instance) or msgspec.UNSET,
    )
    is_complete = config_secrets.may_read(grants, record.project, instance.id)
    return rendered if is_complete else config_secrets.hide_in(rendered)


def render_snapshot(
    view: View, id: str, snapshot: SnapshotRecord, grants: Grants, *, size: int = -1, legacy: bool = False
) -> Snapshot:
    """Build the API object of a snapshot of the instance `id`. With `legacy`, its name is INSTANCE/SNAPSHOT."""
    as_instance = snapshot_db.as_instance(view, id, snapshot)
    rendered = Snapshot(
        architecture=snapshot.architecture,
        config=snapshot.config,
        created_at=to_datetime(snapshot.created_at),
        devices=snapshot.devices,
        ephemeral=snapshot.ephemeral,
        expires_at=to_datetime(snapshot.expires_at or ZERO_TIME),
        expanded_config=as_instance.config,
        expanded_devices=as_instance.devices,
        last_used_at=to_datetime(snapshot.last_used_at or ZERO_TIME),
        name=as_instance.name if legacy else snapshot.name,
        profiles=as_instance.profiles,
        stateful=snapshot.stateful,
        size=size,
    )
    return rendered if config_secrets.may_read(grants, as_instance.project, id) else config_secrets.hide_in(rendered)


def render_backup(instance: str, backup: BackupRecord, *, legacy: bool = False) -> Backup | LegacyBackup:
    """Build the API object of a backup of the instance named `instance`."""
    dates = to_datetime(backup.created_at), to_datetime(backup.expires_at)
    if legacy:
        return LegacyBackup(f"{instance}/{backup.name}", *dates, backup.container_only, backup.optimized_storage)
    return Backup(backup.name, *dates, backup.container_only, backup.container_only, backup.optimized_storage)
