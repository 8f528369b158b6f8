"""The /1.0/cluster endpoints (API extension `clustering`)."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, operation, sync
from lxdnode.api.route import route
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


@route("GET", "/1.0/cluster", extension="clustering", answer=Cluster)
async def show_cluster(call: ApiRequest) -> Response:
    """Get this server's clustering status and name, and the member-specific keys that a joining server must set."""
    view = await call.view()
    enabled = member_db.is_clustered(view)
    name = member_db.name_of(view, call.node.member) if enabled else ""
    rendered = Cluster(name, enabled, _member_config(call, view))
    return sync(rendered, etag=etag_of(rendered))


def _member_config(call: ApiRequest, view: View) -> list[MemberConfig]:
    labels = {"storage-pool": "storage pool", "network": "network"}
    return [
        MemberConfig(entity, name, key, "", f'"{key}" property for {labels[entity]} "{name}"')
        for entity, name, key in call.parts.cluster.member_keys(view)
    ]


@route("PUT", "/1.0/cluster", extension="clustering_join", body=ClusterPut)
async def change_cluster(call: ApiRequest) -> Response:
    """Bootstrap a cluster, join one, or become standalone after being removed from a cluster."""
    body = await call.json(ClusterPut)
    cluster, requestor = call.parts.cluster, call.caller.author
    if body.enabled and not body.server_name:
        raise Invalid("ServerName is required when enabling clustering")
    if not body.enabled and body.server_name:
        raise Invalid("ServerName must be empty when disabling clustering")
    if not body.enabled:
        departure = call.parts.departure
        await (departure.leave() if call.caller.member is None else departure.reset_after_removal())
        return empty()
    if not body.cluster_address:
        return operation(cluster.bootstrap(body.server_name, requestor))
    config = tuple((one.entity, one.name, one.key, one.value) for one in body.member_config)
    wanted = JoinRequest(
        name=body.server_name,
        address=body.server_address,
        cluster_address=body.cluster_address,
        cluster_certificate=body.cluster_certificate,
        password=body.cluster_password,
        member_config=config,
    )
    return operation(await cluster.join(wanted, requestor))


@route("PUT", "/1.0/cluster/certificate", extension="clustering_update_cert", body=ClusterCertificatePut)
async def replace_certificate(call: ApiRequest) -> Response:
    """Replace the PEM certificate (or chain) and key that all cluster members present to clients."""
    body = await call.json(ClusterCertificatePut)
    pair = check(body.cluster_certificate, body.cluster_certificate_key)
    await call.parts.endpoints.replace_cluster_keypair(pair, call.caller.author, call.request)
    return empty()


@route("GET", "/1.0/cluster/members", extension="clustering", answer=list[ClusterMember])
async def list_members(call: ApiRequest) -> Response:
    """List the cluster members in order of member ID, as URLs or, with `recursion`, as objects."""
    view = await call.view()
    members = member_db.members(view)
    if call.recursion:
        return sync([_render(call, view, member) for member in members])
    return sync([f"/1.0/cluster/members/{quote(member.name, safe='')}" for member in members])


@route("GET", "/1.0/cluster/members/<name>", extension="clustering", answer=ClusterMember)
async def show_member(call: ApiRequest) -> Response:
    """Get a cluster member."""
    view = await call.view()
    rendered = _render(call, view, member_db.get_by_name(view, call.arguments["name"]))
    return sync(rendered, etag=etag_of(rendered))


@route("POST", "/1.0/cluster/members/<name>", extension="clustering", body=MemberPost, once=True)
async def rename_member(call: ApiRequest) -> Response:
    """Rename a cluster member."""
    body = await call.json(MemberPost)
    await call.transact(lambda tx: member_db.rename(tx, call.arguments["name"], body.server_name))
    return empty()


@route("DELETE", "/1.0/cluster/members/<name>", extension="clustering")
async def remove_member(call: ApiRequest) -> Response:
    """Remove a member from the cluster. With `?force=1`, do so even if it has containers or is unreachable.

    A member forwards its own removal to another member, because it would not learn the outcome itself.
    """
    name, force, removals = call.arguments["name"], call.query.get("force") == "1", call.parts.cluster.removals
    if member_db.joining(await call.view(), name) and await removals.remove_joiner(name, force, call.caller.author):
        return empty()
    leaving = member_db.get_by_name(call.node.store.view(), name)
    others = call.node.members.reachable() - {call.node.member}
    if leaving.number == call.node.member and others:
        return forward(call, min(others))
    await removals.remove(leaving.name, force, call.caller.author)
    return empty()


_ROLES = {"leader": ["database-leader", "database"], "voter": ["database"], "spare": []}


def _render(call: ApiRequest, view: View, member: Member) -> ClusterMember:
    node = call.node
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
