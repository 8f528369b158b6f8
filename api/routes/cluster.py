"""The /1.0/cluster endpoints (API extension `clustering`)."""

from urllib.parse import quote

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
)
from lxdnode.node.cluster.join import JoinRequest
from lxdnode.node.errors import Invalid
from lxdnode.node.members import db as member_db
from lxdnode.node.members.members import BLOCKED, MemberStatus, daemon_version, member_status
from lxdnode.node.members.records import STANDALONE, Member
from lxdnode.node.store.tables import View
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
        departure = request.services.departure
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
        password=body.cluster_password,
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
    """Get a cluster member."""
    view = await request.view()
    rendered = _render(request, view, member_db.get_by_name(view, request.arguments["name"]))
    return sync(rendered, etag=etag_of(rendered))


@blueprint.api_route(
    "POST",
    "/1.0/cluster/members/<name>",
    permission=Permission.ADMIN,
    extension="clustering",
    body=MemberPost,
    idempotent=True,
)
async def rename_member(request: ApiRequest) -> Response:
    """Rename a cluster member."""
    body = await request.json(MemberPost)
    await request.transact(lambda tx: member_db.rename(tx, request.arguments["name"], body.server_name))
    return empty()


@blueprint.api_route("DELETE", "/1.0/cluster/members/<name>", permission=Permission.ADMIN, extension="clustering")
async def remove_member(request: ApiRequest) -> Response:
    """Remove a member from the cluster. With `?force=1`, do so even if it has containers or is unreachable.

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


_ROLES = {"leader": ["database-leader", "database"], "voter": ["database"], "spare": []}


def _render(request: ApiRequest, view: View, member: Member) -> ClusterMember:
    node = request.node
    role = node.members.role(member)
    version = daemon_version(member, node.log.reports())
    threshold = node.settings.number("cluster.offline_threshold")
    known = member_status(view, member, version, node.log.liveness(), threshold)
    if member.number == node.member and node.store.exclusion_reason:
        known = MemberStatus(
            BLOCKED, "this server is no longer part of the cluster: see lxd-node cluster status", known.age
        )
    skew = node.log.skews().get(member.number)
    return ClusterMember(
        server_name=member.name,
        url=f"https://{member.address or '0.0.0.0'}",
        database=member.voter and member.name != STANDALONE,
        status=known.status,
        message=known.message,
        role=role,
        roles=_ROLES[role],
        version=version.version,
        heartbeat_age=None if known.age == float("inf") else round(known.age, 1),
        clock_skew=None if skew is None else round(skew, 3) + 0.0,  # Avoid -0.0.
    )
