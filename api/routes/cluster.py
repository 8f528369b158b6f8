"""The /1.0/cluster endpoints (API extension `clustering`)."""

import os
import time
from datetime import UTC, datetime
from urllib.parse import quote

import msgspec
import psutil
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.cluster import (
    Cluster,
    ClusterCertificatePut,
    ClusterMember,
    ClusterPut,
    MemberConfig,
    MemberPost,
    MemberPut,
    MemberRemoval,
    MemberState,
    SystemInfo,
)
from lxdnode.api.types.storage import Inodes, Resources, Space
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.node.certificates import tokens
from lxdnode.node.cluster_admin import member_settings
from lxdnode.node.cluster_admin.join import JoinRequest
from lxdnode.node.errors import Invalid
from lxdnode.node.http.operation_websockets import new_secret
from lxdnode.node.members import db as member_db
from lxdnode.node.members.members import BLOCKED, MemberStatus, daemon_version, member_status
from lxdnode.node.operations.operations import ownerless_id
from lxdnode.node.projects import trash
from lxdnode.node.records.certificates import Token
from lxdnode.node.records.lifecycle_events import requestor_of
from lxdnode.node.records.members import STANDALONE, Member, MemberSettings, settings_of
from lxdnode.node.settings.keys import JOIN_TOKEN_EXPIRY
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.keypair import check

blueprint = ApiBlueprint("cluster", __name__, needs_project=False)


@blueprint.api_route("GET", "/1.0/cluster", permission=Permission.CLIENT, extension="clustering", response=Cluster)
async def show_cluster(request: ApiRequest) -> Response:
    """Get this server's clustering status and name, and the member-specific keys that a joining server must set."""
    view = await request.view()
    enabled = member_db.is_clustered(view)
    name = member_db.name_of(view, request.node.member) if enabled else ""
    rendered = Cluster(name, enabled, _member_config(request, view))
    return sync(rendered, etag=etag_of(rendered))


def _member_config(request: ApiRequest, view: View) -> list[MemberConfig]:
    labels = {"storage-pool": "storage pool", "network": "network"}
    return [
        MemberConfig(entity, name, key, "", f'"{key}" property for {labels[entity]} "{name}"')
        for entity, name, key in request.services.cluster.member_keys(view)
    ]


@blueprint.api_route("PUT", "/1.0/cluster", permission=Permission.ADMIN, extension="clustering_join", body=ClusterPut)
async def change_cluster(request: ApiRequest) -> Response:
    """Bootstrap a cluster, join one, or become standalone after being removed from a cluster."""
    body = await request.json(ClusterPut)
    cluster, requestor = request.services.cluster, request.caller.author
    if body.enabled and not body.server_name:
        raise Invalid("ServerName is required when enabling clustering")
    if not body.enabled and body.server_name:
        raise Invalid("ServerName must be empty when disabling clustering")
    if not body.enabled:
        departure = request.services.cluster_leave
        await (departure.leave() if request.caller.member is None else departure.reset_after_removal())
        return empty()
    if not body.cluster_address:
        return operation(cluster.bootstrap(body.server_name, requestor))
    config = tuple((entry.entity, entry.name, entry.key, entry.value) for entry in body.member_config)
    wanted = JoinRequest(
        name=body.server_name,
        address=body.server_address,
        cluster_address=body.cluster_address,
        cluster_certificate=body.cluster_certificate,
        password=body.cluster_token or body.cluster_password,
        is_witness=body.witness,
        member_config=config,
    )
    return operation(await cluster.join(wanted, requestor))


@blueprint.api_route(
    "PUT",
    "/1.0/cluster/certificate",
    permission=Permission.ADMIN,
    extension="clustering_update_cert",
    body=ClusterCertificatePut,
)
async def replace_certificate(request: ApiRequest) -> Response:
    """Replace the PEM certificate (or chain) and key that all cluster members present to clients."""
    body = await request.json(ClusterCertificatePut)
    pair = check(body.cluster_certificate, body.cluster_certificate_key)
    await request.services.endpoints.replace_cluster_keypair(pair, request.caller.author, request.description)
    return empty()


@blueprint.api_route(
    "GET", "/1.0/cluster/members", permission=Permission.CLIENT, extension="clustering", response=list[ClusterMember]
)
async def list_members(request: ApiRequest) -> Response:
    """List the cluster members in order of member ID, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    members = member_db.members(view)
    if request.recursion:
        return sync([_render(request, view, member) for member in members])
    return sync([f"/1.0/cluster/members/{quote(member.name, safe='')}" for member in members])


@blueprint.api_route(
    "GET", "/1.0/cluster/members/<name>", permission=Permission.CLIENT, extension="clustering", response=ClusterMember
)
async def show_member(request: ApiRequest) -> Response:
    """Get a cluster member, and the ETag of its settings."""
    view = await request.view()
    member = member_db.get_by_name(view, request.arguments["name"])
    return sync(_render(request, view, member), etag=_etag(settings_of(view, member.number)))


@blueprint.api_route(
    "POST", "/1.0/cluster/members", permission=Permission.ADMIN, extension="clustering_join_token", body=MemberPost
)
async def issue_join_token(request: ApiRequest) -> Response:
    """Issue the token with which one server joins under the given name. It replaces an earlier one for that name."""
    body, node = await request.json(MemberPost), request.node
    view, now = await request.view(), datetime.now(UTC)
    member_db.check_clustered(view)
    reachable = node.members.reachable()
    members = sorted(member_db.members(view), key=lambda member: member.number not in reachable)
    token = Token(
        name=body.server_name,
        secret=new_secret(),
        addresses=[member.address for member in members],
        fingerprint=node.server_keypair.fingerprint,
        created_at=now.timestamp(),
        expires_at=request.caller.limit_expiry(expiry_time(node.settings.get(JOIN_TOKEN_EXPIRY), now)),
        issuer=request.caller.author,
        issuer_login=request.caller.login,
        requestor=requestor_of(request.caller.author),
    )
    id = ownerless_id()
    await request.transact(lambda tx: tokens.issue_for_join(tx, id, token))
    return operation(tokens.TokenOperation(id, token, is_join=True))


@blueprint.api_route(
    "PUT", "/1.0/cluster/members/<name>", permission=Permission.ADMIN, extension="clustering_edit_roles", body=MemberPut
)
async def replace_member(request: ApiRequest) -> Response:
    """Replace a member's description, config, groups, failure domain and roles. Omitted fields become empty."""
    body = await request.json(MemberPut)
    complete = MemberPut(
        body.description or "", body.config, body.groups or [], body.failure_domain or "", body.roles or []
    )
    return await _change_member(request, complete, merges=False)


@blueprint.api_route(
    "PATCH",
    "/1.0/cluster/members/<name>",
    permission=Permission.ADMIN,
    extension="clustering_edit_roles",
    body=MemberPut,
)
async def patch_member(request: ApiRequest) -> Response:
    """Update a member's settings, merging config by key. Omitted fields are unchanged."""
    return await _change_member(request, await request.json(MemberPut), merges=True)


async def _change_member(request: ApiRequest, body: MemberPut, *, merges: bool) -> Response:
    def change(tx: Tx) -> None:
        member = member_db.get_by_name(tx, request.arguments["name"])
        old, database_roles = settings_of(tx, member.number), request.node.members.database_roles(member)
        request.check_etag(_etag(old))
        new = msgspec.structs.replace(
            old,
            description=old.description if body.description is None else body.description,
            config=(old.config if merges else {}) | (body.config or {}),
            groups=old.groups if body.groups is None else tuple(body.groups),
            failure_domain=old.failure_domain if body.failure_domain is None else body.failure_domain,
            roles=old.roles if body.roles is None else member_settings.assigned_roles(body.roles, database_roles),
        )
        member_settings.replace(tx, request.services.cluster.resources, member, new)

    await request.transact(change)
    return empty()


def _etag(settings: MemberSettings) -> str:
    return etag_of([settings.description, settings.config, settings.groups, settings.failure_domain, settings.roles])


@blueprint.api_route(
    "GET",
    "/1.0/cluster/members/<name>/state",
    permission=Permission.VIEW_RESOURCES,
    extension="cluster_member_state",
    response=MemberState,
)
async def show_member_state(request: ApiRequest) -> Response:
    """Get a member's load and memory, and the usage of the storage pools that it has mounted."""
    member = member_db.get_by_name(await request.view(), request.arguments["name"])
    if member.number != request.node.member:
        return forward(request, member.number)
    pools = {}
    for driver in request.services.storage.mounted_drivers():
        usage = await driver.resources()
        pools[driver.pool] = Resources(Space(usage.total, usage.used), Inodes(usage.inodes_used, usage.inodes_total))
    return sync(MemberState(await trio.to_thread.run_sync(_system_info), pools))


def _system_info() -> SystemInfo:
    memory, swap = psutil.virtual_memory(), psutil.swap_memory()
    return SystemInfo(
        uptime=int(time.clock_gettime(time.CLOCK_BOOTTIME)),
        load_averages=list(os.getloadavg()),
        total_ram=memory.total,
        free_ram=memory.free,
        available_ram=memory.available,
        logical_cpus=psutil.cpu_count() or 1,
        shared_ram=memory.shared,
        buffered_ram=memory.buffers,
        total_swap=swap.total,
        free_swap=swap.free,
        processes=min(len(psutil.pids()), 0xFFFF),  # Go clients decode this into 16 bits.
    )


@blueprint.api_route(
    "POST", "/1.0/cluster/members/<name>", permission=Permission.ADMIN, extension="clustering", body=MemberPost
)
async def rename_member(request: ApiRequest) -> Response:
    """Rename a cluster member."""
    body = await request.json(MemberPost)
    await request.transact(lambda tx: member_db.rename(tx, request.arguments["name"], body.server_name))
    return empty()


@blueprint.api_route("DELETE", "/1.0/cluster/members/<name>", permission=Permission.ADMIN, extension="clustering")
async def remove_member(request: ApiRequest) -> Response:
    """Remove a member from the cluster. With `?force=1`, do so even if it has instances or is unreachable.

    A member forwards its own removal to another member, because it would not learn the outcome itself.
    """
    name, force, removals = (
        request.arguments["name"],
        request.query.get("force") == "1",
        request.services.cluster.removals,
    )
    if member_db.joining(await request.view(), name) and await removals.remove_joiner(
        name, force, request.caller.author
    ):
        return empty()
    departing = member_db.get_by_name(request.node.store.view(), name)
    others = request.node.members.reachable() - {request.node.member}
    if departing.number == request.node.member and others:
        return forward(request, min(others))
    await removals.remove(departing.name, force, request.caller.author)
    return empty()


@blueprint.api_route("GET", "/1.0/cluster/members/<name>/removal", permission=Permission.ADMIN, response=MemberRemoval)
async def show_removal(request: ApiRequest) -> Response:
    """Get the effect of removing a member, without changing anything."""
    view = await request.view()
    member = member_db.get_by_name(view, request.arguments["name"])
    return sync(
        MemberRemoval(
            obstacles=request.services.cluster.removals.obstacles(view, member.number),
            lost=request.services.recovery.member_losses(member.name),
            trash=len(list(trash.on_member(view, member.number))),
        )
    )


def _render(request: ApiRequest, view: View, member: Member) -> ClusterMember:
    node = request.node
    settings, database_roles = settings_of(view, member.number), node.members.database_roles(member)
    version = daemon_version(member, node.log.reports())
    threshold = node.settings.number("cluster.offline_threshold")
    known = member_status(view, member, version, node.log.liveness(), threshold)
    if member.number == node.member and node.store.exclusion_reason:
        known = MemberStatus(BLOCKED, "this server is no longer part of the cluster: see lxd-node status", known.age)
    skew = node.log.skews().get(member.number)
    return ClusterMember(
        server_name=member.name,
        url=f"https://{member.address or '0.0.0.0'}",
        database=bool(database_roles) and member.name != STANDALONE,
        status=known.status,
        message=known.message,
        role=node.members.role(member),
        roles=[*database_roles, *settings.roles],
        architecture=member.architecture,
        description=settings.description,
        config=settings.config if request.caller.is_admin else {},
        groups=list(settings.groups),
        failure_domain=settings.failure_domain,
        version=version.version,
        heartbeat_age=None if known.age == float("inf") else round(known.age, 1),
        clock_skew=None if skew is None else round(skew, 3) + 0.0,  # Avoid -0.0.
    )
