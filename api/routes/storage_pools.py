"""The /1.0/storage-pools endpoints (API extension `storage`), except for volumes."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.types.storage import Inodes, Pool, PoolPut, PoolsPost, Resources, Space
from lxdnode.node.cluster_resources import db as definition_db
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.storage import pools_db, volumes_db
from lxdnode.node.storage.records import POOLS
from lxdnode.node.storage.records import Pool as Record
from lxdnode.node.store.tables import Tx, View


@route("GET", "/1.0/storage-pools", extension="storage", answer=list[Pool])
async def list_pools(call: ApiRequest) -> Response:
    """List the storage pools sorted by name, as URLs or, with `recursion`, as objects."""
    view = await call.view()
    found = sorted(
        ((id, record) for id, record in view.all(POOLS) if record.phase != "deleting"), key=lambda item: item[1].name
    )
    if call.recursion:
        return sync([_render(call, view, id, record, None) for id, record in found])
    return sync([_url(record.name) for _id, record in found])


@route("POST", "/1.0/storage-pools", extension="storage", target=True, body=PoolsPost, once=True)
async def create_pool(call: ApiRequest) -> Response:
    """Create a storage pool on all members, or with `target`, define it as pending on one member."""
    body = await call.json(PoolsPost)
    node, view = call.node, call.node.store.view()
    record = pools_db.with_defaults(
        Record(name=body.name, driver=body.driver, description=body.description, config=body.config)
    )
    if call.query.get("target"):
        member = _target_member(call, view)
        await call.transact(lambda tx: pools_db.define(tx, record, member))
        return created(_url(body.name))
    async with call.parts.storage.idempotent(body.name), call.parts.storage.shared.creating(record) as made:
        id = await call.transact(lambda tx: pools_db.begin(tx, made, node.member))
        await call.parts.storage.await_created(id)
    return created(_url(body.name))


@route("GET", "/1.0/storage-pools/<name>", extension="storage", target=True, answer=Pool)
async def show_pool(call: ApiRequest) -> Response:
    """Get a storage pool and its ETag. Member-specific keys are included only with `target`."""
    view = await call.view()
    id, record = view.get_by_name(POOLS, call.arguments["name"])
    target = call.target(view)
    return sync(_render(call, view, id, record, target), etag=_etag(call, view, record, target))


@route("PUT", "/1.0/storage-pools/<name>", extension="storage", target=True, body=PoolPut, once=True)
async def replace_pool(call: ApiRequest) -> Response:
    """Replace a storage pool's description and config, or with `target`, that member's keys.

    Omitted fields become empty.
    """
    return await _change(call, merges=False)


@route("PATCH", "/1.0/storage-pools/<name>", extension="storage", target=True, body=PoolPut, once=True)
async def patch_pool(call: ApiRequest) -> Response:
    """Update a storage pool, merging config by key. Omitted fields are unchanged."""
    return await _change(call, merges=True)


@route("DELETE", "/1.0/storage-pools/<name>", extension="storage", once=True)
async def delete_pool(call: ApiRequest) -> Response:
    """Delete an unused storage pool from all members."""
    name = call.arguments["name"]

    def remove(tx: Tx) -> tuple[Record, str]:
        return tx.get_by_name(POOLS, name)[1], pools_db.remove(tx, name)

    async def delete() -> None:
        # Wait for the outcome: a retry would no longer find the record of a shared pool's backing storage.
        record, id = await call.transact(remove, waits=True)
        await call.parts.storage.await_removed(id)
        await call.parts.storage.shared.remove(record)

    await call.view()
    await call.parts.storage.check_no_orphans(name)
    await call.node.operations.run_synchronous(delete)
    return empty()


@route("GET", "/1.0/storage-pools/<name>/resources", extension="resources", target=True, answer=Resources)
async def show_resources(call: ApiRequest) -> Response:
    """Get a storage pool's space and inode usage on one member."""
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    try:
        found = await call.parts.storage.driver(call.arguments["name"]).resources()
    except NotFound as error:
        # LXD returns 500 rather than 404 for a missing pool here.
        raise NodeError(str(error)) from None
    return sync(Resources(Space(found.total, found.used), Inodes(found.inodes_used, found.inodes_total)))


def _target_member(call: ApiRequest, view: View) -> int:
    """Return the member ID given by `?target`. As in LXD, an unknown member is a 404 here, not a 500."""
    try:
        member = call.target(view)
    except NodeError:
        raise NotFound from None
    assert member is not None
    return member


async def _change(call: ApiRequest, *, merges: bool) -> Response:
    body = await call.json(PoolPut)
    view = await call.view()
    id, record = view.get_by_name(POOLS, call.arguments["name"])
    if (other := call.other_target(view)) is not None:
        return forward(call, other)  # Only the handling member is awaited without a timeout.
    target = call.target(view)

    def change(tx: Tx) -> bool:
        old, description, config = tx.get(POOLS, id) or record, body.description, body.config or {}
        if merges:
            description = old.description if description is None else description
            config = pools_db.visible_config(tx, old, call.node.member, target) | config
        return pools_db.replace(tx, id, description or "", config, call.node.member, target)

    def rule(tx: Tx) -> bool:
        call.check_etag(_etag(call, tx, tx.get(POOLS, id) or record, target))
        return change(tx)

    async with call.parts.storage.idempotent(record.name, change):
        if await call.transact(rule):
            await call.parts.storage.await_applied(id)
    return empty()


def _etag(call: ApiRequest, view: View, record: Record, target: int | None) -> str:
    return etag_of([record.name, record.driver, pools_db.visible_config(view, record, call.node.member, target)])


def _url(name: str) -> str:
    return f"/1.0/storage-pools/{quote(name, safe='')}"


def _render(call: ApiRequest, view: View, id: str, record: Record, target: int | None) -> Pool:
    return Pool(
        config=pools_db.visible_config(view, record, call.node.member, target),
        description=record.description,
        name=record.name,
        driver=record.driver,
        used_by=_used_by(view, id, record, target),
        status=definition_db.status(record),
        locations=definition_db.locations(record, view),
    )


def _used_by(view: View, id: str, record: Record, target: int | None) -> list[str]:
    """Return a pool's `used_by` URLs: its volumes on all members or on `target`, then profiles with a disk in it."""
    found = [*volumes_db.root_volumes(view, record.name), *(one for _id, one in volumes_db.all_volumes(view, id))]
    there = [one for one in found if target in (None, one.member)]
    custom = sorted({one.name for one in there if one.kind == "custom"})
    others = (one for one in there if one.kind != "custom")
    return [
        *sorted({url for one in others for url in volumes_db.used_by(view, record.name, one)}),
        *(f"{_url(record.name)}/volumes/custom/{quote(name, safe='')}" for name in custom),
        *(f"/1.0/profiles/{quote(name, safe='')}" for name in pools_db.profiles_using(view, record.name)),
    ]
