"""Derive lifecycle events from the records that a transaction writes, and attribute them to a client.

Comparing records, instead of emitting events in each transaction function, covers every way in which an object can
change, including expiry, adoption and crash recovery. Events that records do not reveal, such as a restore, are added
with `Tx.event`. Requests that write no record are in `api/request_events.py`.
"""

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from urllib.parse import quote

import trio

from lxdnode.node.records.auth import GROUPS, IDENTITIES, PROVIDER_GROUPS, Group, IdentityRecord, ProviderGroup
from lxdnode.node.records.certificates import CERTIFICATES, METRICS_CERTIFICATES, Certificate
from lxdnode.node.records.external_addresses import LOAD_BALANCERS, LoadBalancer
from lxdnode.node.records.images import ALIASES, IMAGES, REGISTRIES, Alias, Image, Registry
from lxdnode.node.records.instances import (
    BACKUPS,
    INSTANCES,
    PLACEMENT_GROUPS,
    SNAPSHOTS,
    Backup,
    Instance,
    PlacementGroup,
    Snapshot,
)
from lxdnode.node.records.members import MEMBERS, SERVING, STANDALONE, Member
from lxdnode.node.records.networks import ACLS, FORWARDS, NETWORKS, Acl, Forward
from lxdnode.node.records.notifications import CHANNELS, Channel
from lxdnode.node.records.per_member import ClusterResource
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import PROJECTS, Project, with_project
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_BACKUPS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Volume,
    VolumeBackup,
    VolumeSnapshot,
)
from lxdnode.node.store.tables import DEFAULT_PROJECT, Table, Tx, View
from lxdnode.raft.fsm.transaction import Event

_attribution: ContextVar[tuple[str, dict[str, str], weakref.ref[trio.lowlevel.Task]]] = ContextVar("attribution")
"""The author of a request, its client as the `requestor` of an event, and the task that serves it."""


def url(*parts: str, project: str = DEFAULT_PROJECT) -> str:
    """Return the API URL with the given path components, for the `source` of an event."""
    return with_project("/".join(["/1.0", *(quote(part, safe="") for part in parts)]), project)


def attribute_to(author: str, client: dict[str, str]) -> None:
    """Make `client` the requestor of the events that the current task commits.

    The same applies to child tasks, but only for the transactions that they commit as `author`.
    """
    _attribution.set((author, client, weakref.ref(trio.lowlevel.current_task())))


@contextmanager
def attributed_to(author: str, client: dict[str, str]) -> Iterator[None]:
    """Make `client` the requestor of events during the block, in the same way as `attribute_to`."""
    before = _attribution.set((author, client, weakref.ref(trio.lowlevel.current_task())))
    try:
        yield
    finally:
        _attribution.reset(before)


def continue_request() -> None:
    """Declare that the current background task works for the API request that started it, if a request did."""
    if attribution := _attribution.get(None):
        attribute_to(*attribution[:2])


def requestor_of(author: str) -> dict[str, str]:
    """Return the `requestor` for the events of a transaction by `author`, or {} if the daemon acts by itself.

    A task that outlives a request, such as the supervisor of an instance, inherits the request's attribution. Its
    events are still not attributed to the client, because that task commits as the member and not as the request's
    author.
    """
    if (attribution := _attribution.get(None)) is None:
        return {}
    known_author, client, task = attribution
    return client if author == known_author or task() is trio.lowlevel.current_task() else {}


def person_of(requestor: dict[str, str]) -> str:
    """Return the name by which people know the `requestor` of an event, or "" if it has none."""
    return requestor.get("name" if requestor.get("protocol") == "tls" else "username", "")


def location_of(view: View, member: int) -> str:
    """Return the `location` of the events that a member causes: its name, or "none" on a standalone server."""
    record = view.get(MEMBERS, str(member))
    return record.name if record else STANDALONE


@dataclass(frozen=True)
class _Visible:
    """An object as clients see it.

    Attributes:
        name: A change of this is a rename.
        content: A change of this is an update.
        context: Context of the event for its creation.
        parent: Prefix of `old_name` in the event for a rename.
    """

    url: str
    name: str = ""
    content: object = None
    context: Mapping[str, str] = field(default_factory=dict)
    parent: str = ""


def _instance(_view: View, _group: str, _id: str, record: Instance) -> _Visible | None:
    if record.phase == "pending":
        return None
    settings = (record.config, record.devices, record.profiles, record.description, record.ephemeral)
    content = (*settings, record.architecture, record.member, record.pool)
    context = {"type": record.type, "storage-pool": record.pool}
    return _Visible(url("instances", record.name, project=record.project), record.name, content, context)


def _instance_child(collection: str, view: View, group: str, _id: str, record: Snapshot | Backup) -> _Visible | None:
    parent = view.get(INSTANCES, group)
    if parent is None or record.phase == "pending":
        return None
    source = url("instances", parent.name, collection, record.name, project=parent.project)
    return _Visible(source, record.name, record.expires_at, parent=f"{parent.name}/")


def _image(_view: View, group: str, fingerprint: str, record: Image) -> _Visible | None:
    if record.phase != "created":
        return None
    content = (record.public, record.auto_update, record.properties, record.expires_at, record.profiles)
    return _Visible(
        url("images", fingerprint, project=group or DEFAULT_PROJECT), content=content, context={"type": record.type}
    )


def _alias(_view: View, _group: str, _id: str, record: Alias) -> _Visible:
    content = (record.target, record.description)
    source = url("images", "aliases", record.name, project=record.project)
    return _Visible(source, record.name, content, {"target": record.target})


def _registry(_view: View, _group: str, _id: str, record: Registry) -> _Visible:
    return _Visible(url("registries", record.name, project=record.project), content=record)


def _placement_group(_view: View, _group: str, _id: str, record: PlacementGroup) -> _Visible:
    source = url("placement-groups", record.name, project=record.project)
    return _Visible(source, record.name, (record.description, record.config))


def _profile(_view: View, _group: str, _id: str, record: Profile) -> _Visible:
    source = url("profiles", record.name, project=record.project)
    return _Visible(source, record.name, (record.description, record.config, record.devices))


def _project(_view: View, _group: str, _id: str, record: Project) -> _Visible | None:
    if record.name == DEFAULT_PROJECT:
        return None  # It exists without a record, so its updates are explicit events.
    return _Visible(url("projects", record.name), record.name, (record.description, record.config))


def _cluster_resource(collection: str, _view: View, _group: str, _id: str, record: ClusterResource) -> _Visible | None:
    if record.phase != "created":
        return None
    # An update counts once all members have applied it, because until then it may be rolled back.
    settled = record.replaced or record
    by_member = record.replaced.own if record.replaced else {id: part.config for id, part in record.parts.items()}
    content = (settled.description, settled.config, {id: config for id, config in by_member.items() if config})
    return _Visible(url(collection, record.name, project=record.name_scope), record.name, content)


def _acl(_view: View, _group: str, _id: str, record: Acl) -> _Visible:
    content = (record.description, record.ingress, record.egress, record.config)
    return _Visible(url("network-acls", record.name, project=record.project), record.name, content)


def _listener(
    collection: str, view: View, network_id: str, _id: str, record: Forward | LoadBalancer
) -> _Visible | None:
    if (network := view.get(NETWORKS, network_id)) is None:
        return None
    return _Visible(
        url("networks", network.name, collection, record.listen_address, project=network.project), content=record
    )


def _volume(view: View, pool_id: str, _id: str, record: Volume) -> _Visible | None:
    pool = view.get(POOLS, pool_id)
    if pool is None or record.kind != "custom" or record.phase == "pending":
        return None
    config = {key: value for key, value in record.config.items() if not key.startswith("volatile.")}
    source = url("storage-pools", pool.name, "volumes", "custom", record.name, project=record.project)
    return _Visible(source, record.name, (record.description, config, record.member), {"type": "custom"})


def _volume_url(view: View, id: str) -> str | None:
    """Return the URL of the custom volume with the given ID, or None if it does not exist or is being created."""
    for pool_id, _pool in view.all(POOLS):
        if (record := view.get(VOLUMES, id, pool_id)) and (visible := _volume(view, pool_id, id, record)):
            return visible.url
    return None


def _volume_snapshot(view: View, volume_id: str, _id: str, record: VolumeSnapshot) -> _Visible | None:
    volume = _volume_url(view, volume_id)
    if volume is None or record.phase == "pending":
        return None
    path, separator, query = volume.partition("?")
    source = f"{path}/snapshots/{quote(record.name, safe='')}{separator}{query}"
    return _Visible(source, record.name, (record.description, record.expires_at), {"type": "custom"})


def _volume_backup(view: View, volume_id: str, _id: str, record: VolumeBackup) -> _Visible | None:
    volume = _volume_url(view, volume_id)
    if volume is None or record.phase == "pending":
        return None
    path, separator, query = volume.partition("?")
    source = f"{path}/backups/{quote(record.name, safe='')}{separator}{query}"
    return _Visible(source, record.name, context={"type": "custom"})


def _certificate(_view: View, _group: str, fingerprint: str, record: Certificate) -> _Visible:
    return _Visible(url("certificates", fingerprint), content=record)


def _identity(_view: View, method: str, id: str, record: IdentityRecord) -> _Visible:
    content = (record.name, record.email, record.groups, record.provider_groups, record.blocked)
    return _Visible(url("auth", "identities", method, id), content=content)


def _auth_group(_view: View, _group: str, _id: str, record: Group) -> _Visible:
    return _Visible(url("auth", "groups", record.name), record.name, (record.description, record.permissions))


def _provider_group(_view: View, _group: str, name: str, record: ProviderGroup) -> _Visible:
    return _Visible(url("auth", "identity-provider-groups", name), content=record)


def _channel(_view: View, _group: str, _id: str, record: Channel) -> _Visible:
    return _Visible(url("notification-channels", record.name), content=record)


def _member(_view: View, _group: str, _id: str, record: Member) -> _Visible | None:
    if record.phase not in SERVING or record.name == STANDALONE:
        return None
    return _Visible(url("cluster", "members", record.name), record.name, (record.address, record.fingerprint))


@dataclass(frozen=True)
class ObjectType:
    """A type of object whose records cause the events `PREFIX-created`, `-updated`, `-renamed` and `-deleted`.

    Attributes:
        describe: Given a view, a group, an ID and a record, returns the object, or None if clients do not see it.
        verbs: The verbs for creation, update, rename and deletion, or "" where the change cannot happen.
    """

    prefix: str
    table: Table[Any]
    describe: Callable[[View, str, str, Any], _Visible | None]
    verbs: tuple[str, str, str, str] = ("created", "updated", "renamed", "deleted")


_NO_RENAME = ("created", "updated", "", "deleted")
OBJECT_TYPES = (
    ObjectType("instance", INSTANCES, _instance),
    ObjectType("instance-snapshot", SNAPSHOTS, partial(_instance_child, "snapshots")),
    ObjectType("instance-backup", BACKUPS, partial(_instance_child, "backups"), ("created", "", "renamed", "deleted")),
    ObjectType("image", IMAGES, _image, _NO_RENAME),
    ObjectType("image-alias", ALIASES, _alias),
    ObjectType("registry", REGISTRIES, _registry, _NO_RENAME),
    ObjectType("placement-group", PLACEMENT_GROUPS, _placement_group),
    ObjectType("profile", PROFILES, _profile),
    ObjectType("project", PROJECTS, _project),
    ObjectType("network", NETWORKS, partial(_cluster_resource, "networks")),
    ObjectType("network-acl", ACLS, _acl),
    ObjectType("network-forward", FORWARDS, partial(_listener, "forwards"), _NO_RENAME),
    ObjectType("network-load-balancer", LOAD_BALANCERS, partial(_listener, "load-balancers"), _NO_RENAME),
    ObjectType("storage-pool", POOLS, partial(_cluster_resource, "storage-pools"), _NO_RENAME),
    ObjectType("storage-volume", VOLUMES, _volume),
    ObjectType("storage-volume-snapshot", VOLUME_SNAPSHOTS, _volume_snapshot),
    ObjectType("storage-volume-backup", VOLUME_BACKUPS, _volume_backup, ("created", "", "renamed", "deleted")),
    ObjectType("certificate", CERTIFICATES, _certificate, _NO_RENAME),
    ObjectType("identity", IDENTITIES, _identity, _NO_RENAME),
    ObjectType("auth-group", GROUPS, _auth_group),
    ObjectType("identity-provider-group", PROVIDER_GROUPS, _provider_group, _NO_RENAME),
    ObjectType("notification-channel", CHANNELS, _channel, _NO_RENAME),
    ObjectType("cluster-member", MEMBERS, _member, ("added", "updated", "renamed", "removed")),
)
_BY_TABLE = {object_type.table.name: object_type for object_type in OBJECT_TYPES}
_BY_TABLE[METRICS_CERTIFICATES.name] = replace(_BY_TABLE[CERTIFICATES.name], table=METRICS_CERTIFICATES)
EXPLICIT_ACTIONS = {
    "instance-started": "An instance was started.",
    "instance-stopped": "An instance was stopped by force, or with its state.",
    "instance-shutdown": "An instance shut down cleanly on request, or ended by itself.",
    "instance-restarted": "An instance was restarted, or rebooted by itself.",
    "instance-paused": "An instance was frozen.",
    "instance-resumed": "An instance was unfrozen.",
    "instance-ready": "The guest of an instance reported through devlxd that it is ready.",
    "instance-recovered": "An instance has run for a minute since its last automatic restart.",
    "instance-healthy": "An instance has passed its health check, after a start or after it was unhealthy.",
    "instance-unhealthy": "An instance has failed its health check too often, last because of `reason`.",
    "instance-image-updated": "An application container now has the image `digest`. The old one is in `snapshot`.",
    "instance-image-update-failed": "An application container was not updated, because of `reason`.",
    "instance-restored": "An instance was restored from the snapshot in `snapshot`.",
    "instance-failed-over": "An instance failed over from member `from`, which had stopped responding, to "
    "member `to`. Without shared "
    "storage, its files are as they were at `replica_taken_at`.",
    "network-address-acquired": "`member` has taken the address of a forward or load balancer on an overlay.",
    "image-refreshed": "An image was replaced by a newer one from its source.",
    "storage-volume-restored": "A custom volume was restored from the snapshot in `snapshot`.",
    "backup-target-created": "A target for off-site backups was added.",
    "backup-target-updated": "A target for off-site backups was changed.",
    "backup-target-deleted": "A target for off-site backups was removed.",
    "offsite-backup-created": "An off-site backup of the object with `kind` and `name` is complete.",
    "trash-entry-created": "The deleted instance or volume `name` is kept in the trash. `type` says which it is.",
    "trash-entry-restored": "The instance or volume `name` was restored from the trash as `restored_as`.",
    "trash-entry-deleted": "The instance or volume `name` can no longer be restored. `reason` is `deleted`, `expired`, "
    "`limit`, `pool deleted` or `member removed`.",
    "login-created": "A login link for the web UI was created.",
    "login-redeemed": "A browser used a login link.",
    "login-deleted": "A login was revoked, or its browser logged out.",
    "config-updated": "The server configuration changed.",
    "acme-certificate-updated": "The certificate for `acme.domain` was obtained or renewed.",
    "cluster-enabled": "A standalone server became the first member of a cluster.",
    "cluster-token-created": "A join token was issued.",
    "cluster-group-created": "A cluster group was created.",
    "cluster-group-updated": "The description or the members of a cluster group were replaced.",
    "cluster-group-renamed": "A cluster group was renamed from `old_name`.",
    "cluster-group-deleted": "A cluster group was deleted.",
    "cluster-member-fenced": "A member has been out of contact for so long that its protected instances are "
    "certain to have stopped.",
    "cluster-member-healed": "All instances of a failed member that can fail over have moved to other members.",
    "cluster-certificate-updated": "The cluster certificate was replaced.",
}
"""Descriptions, for the manual, of the actions that transaction functions add with `Tx.event`."""


def derive(tx: Tx) -> list[Event]:
    """Return the events for the objects that a transaction creates, updates, renames or deletes."""
    before, after = tx.peek, tx.preview()
    return [
        event
        for table, group, id in tx.written_keys
        if table in _BY_TABLE
        for event in _compare(_BY_TABLE[table], before, after, group, id)
    ]


def _compare(object_type: ObjectType, before: View, after: View, group: str, id: str) -> Iterator[Event]:
    old_record, new_record = (view.get(object_type.table, id, group) for view in (before, after))
    old = old_record and object_type.describe(before, group, id, old_record)
    new = new_record and object_type.describe(after, group, id, new_record)
    created, updated, renamed, deleted = (f"{object_type.prefix}-{verb}" for verb in object_type.verbs)
    if old and new and old.url.partition("?")[2] != new.url.partition("?")[2]:
        # It moved to another project. The listeners of each project see only their own half.
        yield Event(deleted, old.url)
        yield Event(created, new.url, dict(new.context))
    elif old and new:
        if old.name != new.name:
            yield Event(renamed, new.url, {"old_name": old.parent + old.name})
        if old.content != new.content:
            yield Event(updated, new.url, dict(new.context) if object_type.table is ALIASES else {})
    elif old:
        yield Event(deleted, old.url)
    elif new and getattr(new_record, "phase", "") != "deleting":  # Otherwise its creation is being rolled back.
        yield Event(created, new.url, dict(new.context))
