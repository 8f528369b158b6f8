"""Source and sink operations for migrating instances and volumes between servers, in pull or push mode.

The instance, snapshot and volume routes call these functions.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Protocol
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api.auth import identity_headers
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import operation as answer
from lxdnode.api.types.instances import Source, Target
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.node.copies import remote as migration_manager
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http.client import pin
from lxdnode.node.http.operation_websockets import OperationWebsockets
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.lifecycle.creation import new_id
from lxdnode.node.instances.volumes.source import RemoteCopySource
from lxdnode.node.members.db import find_member, is_clustered
from lxdnode.node.migration_protocol.dial import connect_member_operation, connect_operation
from lxdnode.node.migration_protocol.session import (
    CRIU_SOCKET,
    LIVE_SOCKET_NAMES,
    SOCKET_NAMES,
    MigrationSockets,
    ProgressCallback,
)
from lxdnode.node.operations.operations import Operation, parse_id
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.projects import with_project
from lxdnode.node.storage import volume_copies

Work = Callable[[Operation, MigrationSockets, ProgressCallback], Awaitable[None]]
Dial = Callable[[], AbstractAsyncContextManager[MigrationSockets]]
Resources = Mapping[str, list[str]] | None
_PROGRESS = "fs_progress"


class Origin(Protocol):
    """Migration source, as given in the request to the sink. `secrets` maps websocket names to secrets."""

    mode: str
    operation: str
    certificate: str
    secrets: dict[str, str]


async def send_instance(
    request: ApiRequest,
    instance: Expanded,
    target: Target | None,
    *,
    snapshot: str = "",
    container_only: bool = False,
    live: bool = False,
    allow_inconsistent: bool = False,
) -> Response:
    """Start the operation that sends an instance or snapshot to another server, and return its 202 response.

    Args:
        target: The sink's operation to push to. If None, wait for the sink to connect (pull mode).
        live: Include the running processes, if the sink asks for them.
        allow_inconsistent: Do not freeze a running instance.
    """
    live = live and (target is None or CRIU_SOCKET in target.secrets)
    send = request.services.instances.remote_copies.send

    async def work(_operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        await send(instance.id, snapshot, container_only, sockets, report, live, allow_inconsistent)

    description = "Transferring snapshot" if snapshot else "Migrating instance"
    resources = {"containers": [instance_db.url(instance.project, instance.name)]}
    return await _send(request, description, resources, work, target, LIVE_SOCKET_NAMES if live else SOCKET_NAMES)


async def send_volume(
    request: ApiRequest, pool: str, name: str, source: volume_copies.CopySource, target: Target | None
) -> Response:
    """Start the operation that sends a local custom volume to another server, and return its 202 response."""
    send = request.services.storage.migrations.send

    async def work(_operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        await send(source, sockets, report)

    resources = {"storage_volumes": [f"/1.0/storage_volumes/{pool}/volumes/custom/{name}"]}
    return await _send(request, "Migrating storage volume", resources, work, target)


async def _send(
    request: ApiRequest,
    description: str,
    resources: Resources,
    work: Work,
    target: Target | None,
    names: Sequence[str] = SOCKET_NAMES,
) -> Response:
    if target is None:
        return answer(_start_listening(request, description, resources, work, names, cancel=True))
    unknown = sorted(set(target.secrets) - set(LIVE_SOCKET_NAMES))
    if unknown:
        raise NodeError(f"Unknown secret provided: {unknown[0]}")
    return await _push(request, description, resources, work, target)


async def _push(request: ApiRequest, description: str, resources: Resources, work: Work, target: Target) -> Response:
    """Start a push migration, and return its response once the sink's websockets are connected.

    A connection failure fails the request itself.
    """
    connected, failures = trio.Event(), list[Exception]()

    async def dial(operation: Operation) -> None:
        try:
            async with _to_peer(request, target.operation, target.secrets, target.certificate)() as sockets:
                connected.set()
                await work(operation, sockets, operation.progress(_PROGRESS))
        except NodeError as error:
            failures.append(error)
            raise
        finally:
            connected.set()

    started = _start_operation(request, description, resources, dial, cancel=True)
    await connected.wait()
    if failures:
        raise failures[0]
    return answer(started)


async def receive_instance(
    request: ApiRequest, source: Source, wanted: instance_db.InstanceSpec, copied: RemoteCopySource | None
) -> Response:
    """Start the operation that creates an instance from a migration, and return its 202 response.

    In push mode, the instance's record is created before the response is sent.

    Args:
        copied: The source, if it is on another member of this cluster.
    """
    if not wanted.architecture:
        raise Invalid("Architecture isn't supported: ")
    # Accept a checkpoint only if the client asked for one. The secrets come from the source, which could otherwise gain
    # root here.
    stored = source.live
    if stored and source.type != "copy":
        restrictions.check_action(request.node.store.view(), wanted.project, restrictions.LOWLEVEL)
    live = stored and (source.mode == "push" or CRIU_SOCKET in source.secrets)
    if live and wanted.type == VIRTUAL_MACHINE:
        raise Invalid(migration_manager.NO_LIVE_VM)
    if live:
        request.services.instances.remote_copies.require_criu("destination")
    if source.type != "copy":  # Cluster members have the same pools.
        wanted = migration_manager.with_local_pool(request.node.store.view(), wanted)
    own = request.services.instances
    # Dry run: LXD reports these errors in the response.
    await request.node.store.dry_run_pure(lambda tx: instance_db.reserve(tx, new_id(), wanted, own.lifecycle.host, ""))
    receive, requestor = own.remote_copies.receive, request.caller.author
    is_admin = request.caller.is_admin
    reserved = trio.Event()

    async def work(operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        try:
            await receive(
                wanted, sockets, operation.id, requestor, report, reserved.set, live, stored, is_admin, copied
            )
        finally:
            reserved.set()

    resources = {"containers": [instance_db.url(wanted.project, wanted.name)]}
    if source.type == "copy":
        return _pull(request, "Creating instance", resources, work, await _from_member(request, source, wanted.name))
    response = _receive(
        request, "Creating instance", resources, work, source, LIVE_SOCKET_NAMES if live else SOCKET_NAMES
    )
    if source.mode == "push":  # In pull mode the sink connects first, which may fail.
        await reserved.wait()
    return response


async def receive_refresh(request: ApiRequest, source: Source, id: str, name: str) -> Response:
    """Start the operation that refreshes an existing instance from a migration, and return its 202 response."""
    refresh, requestor = request.services.instances.remote_copies.refresh, request.caller.author
    is_member = source.type == "copy"
    is_admin = request.caller.is_admin
    with_snapshots = not (source.container_only or source.instance_only or "/" in source.source)

    async def work(_operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        await refresh(
            id,
            sockets,
            requestor,
            report,
            with_snapshots=with_snapshots,
            with_checkpoints=is_member,
            exclude_older=source.refresh_exclude_older,
            is_admin=is_admin,
        )

    resources = {"containers": [instance_db.url(request.project, name)]}
    if is_member:
        return _pull(request, "Creating instance", resources, work, await _from_member(request, source, name))
    return _receive(request, "Creating instance", resources, work, source)


async def _from_member(request: ApiRequest, source: Source, name: str) -> Dial:
    """Start an instance copy between cluster members by asking the source's member to send it.

    Returns a function that connects to the websockets of the sending operation. The copy is never live, because the
    source keeps running. The member is authenticated by its own key, because removed members also have the cluster key.
    """
    view = request.node.store.view()
    instance, is_snapshot, snapshot = source.source.partition("/")
    project = source.project or request.project
    member = find_member(view, instance_db.owner(view, project, instance))
    if member is None:
        raise NodeError(f"Instance '{instance}' is not on any member of this cluster")
    path = with_project(
        f"/1.0/containers/{instance}" + (f"/snapshots/{quote(snapshot)}" if is_snapshot else ""), project
    )
    body = {
        "name": name,
        "migration": True,
        "live": False,
        "container_only": source.container_only or source.instance_only,
        "allow_inconsistent": source.allow_inconsistent,
    }
    return await _start_member_source(request, member.number, path, body)


async def _start_member_source(request: ApiRequest, member: int, path: str, body: object) -> Dial:
    """Post a migration request to a member on behalf of the caller, and return a function that connects to it."""
    headers = {key.decode(): value.decode() for key, value in identity_headers(request.caller)}
    response = await request.node.peers.request(member, "POST", path, body, headers)
    sending = response.metadata()
    connect = partial(request.node.peers.connect, member)
    return partial(connect_member_operation, connect, sending["id"], sending["metadata"])


async def pull_volume(request: ApiRequest, member: int, url: str, target: volume_copies.CopyTarget) -> Response:
    """Start the operation that copies or moves the volume or snapshot at `url` from another member to this one."""

    async def work(_operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        await request.services.storage.migrations.receive(target, sockets, report)

    body = {"name": target.volume.name, "migration": True, "volume_only": target.volume_only}
    if target.replaces:
        url += "&moving=true"  # The URL has a `target` already.
    dial = await _start_member_source(request, member, url, body)
    return _pull(request, "Moving storage volume" if target.replaces else "Copying storage volume", None, work, dial)


def receive_volume(request: ApiRequest, source: Origin, target: volume_copies.CopyTarget) -> Response:
    """Start the operation that creates a custom volume from a migration, and return its 202 response."""
    receive = request.services.storage.migrations.receive

    async def work(_operation: Operation, sockets: MigrationSockets, report: ProgressCallback) -> None:
        await receive(target, sockets, report)

    description = "Creating storage volume" if source.mode == "push" else "Copying storage volume"
    return _receive(request, description, None, work, source)


def _receive(
    request: ApiRequest,
    description: str,
    resources: Resources,
    work: Work,
    source: Origin,
    names: Sequence[str] = SOCKET_NAMES,
) -> Response:
    """Start a migration sink that waits for the source to connect (push) or connects to it (pull)."""
    if source.mode == "push":
        return answer(_start_listening(request, description, resources, work, names))
    _check_secrets(source.secrets)
    # Ignore unknown names: the source chooses them, and each websocket can buffer a message.
    secrets = {name: secret for name, secret in source.secrets.items() if name in LIVE_SOCKET_NAMES}
    dial = _to_peer(request, source.operation, secrets, source.certificate)
    return _pull(request, description, resources, work, dial)


def _to_peer(request: ApiRequest, url: str, secrets: Mapping[str, str], certificate: str) -> Dial:
    """Return a function that connects to the websockets of the operation that a client has named.

    `lxc` copies a volume between members as it does between servers, but a restricted client may not name a member's
    address. For an operation of this cluster, only the ID is used, which identifies the member.
    """
    id = url.rpartition("/")[2]
    node = request.node
    owner = parse_id(id) if is_clustered(node.store.view()) and not request.caller.is_admin else None
    if owner and pin(certificate) == node.server_keypair.fingerprint:
        return partial(connect_member_operation, partial(node.peers.connect, owner[0]), id, secrets)
    return partial(connect_operation, url, secrets, certificate, request.destination_filter)


def _pull(request: ApiRequest, description: str, resources: Resources, work: Work, dial: Dial) -> Response:
    async def pull(operation: Operation) -> None:
        async with dial() as sockets:
            await work(operation, sockets, operation.progress(_PROGRESS))

    return answer(_start_operation(request, description, resources, pull))


def _check_secrets(secrets: Iterable[str]) -> None:
    for name in SOCKET_NAMES:
        if name not in secrets:
            raise NodeError(f"Missing {name} secret")


def _start_listening(
    request: ApiRequest, description: str, resources: Resources, work: Work, names: Sequence[str], cancel: bool = False
) -> Operation:
    """Start a migration operation that waits for the peer to connect, publishing its websocket secrets."""
    sockets = OperationWebsockets(names)

    async def run(operation: Operation) -> None:
        await work(operation, sockets, operation.progress(_PROGRESS))

    return _start_operation(request, description, resources, run, sockets, cancel)


def _start_operation(
    request: ApiRequest,
    description: str,
    resources: Resources,
    run: Callable[[Operation], Awaitable[None]],
    sockets: OperationWebsockets | None = None,
    cancel: bool = False,
) -> Operation:
    return request.node.operations.create(
        project=request.project,
        kind="websocket" if sockets else "task",
        description=description,
        resources=resources,
        metadata=dict(sockets.secrets) if sockets else None,
        sockets=sockets,
        run=run,
        cancel=cancel,
        deferred_cancel=not cancel,  # A source can stop anywhere, while a sink has to roll back.
        is_transfer=True,
        requestor=request.caller.author,
        caller=request.caller,
    )
