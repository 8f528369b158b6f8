"""The /1.0/storage-pools endpoints (API extension `storage`), except for volumes."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.forward import forward, leave_witness
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.storage import Inodes, Pool, PoolPut, PoolsPost, Resources, Space
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.failover import copies
from lxdnode.node.machinery.trio_util import take_turn
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import limits, restrictions, trash
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.projects import find_project, profile_url
from lxdnode.node.records.storage import POOLS, custom_volume_url
from lxdnode.node.records.storage import Pool as Record
from lxdnode.node.storage import pools_db, volumes_db
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("storage_pools", __name__)


@blueprint.api_route(
    "GET", "/1.0/storage-pools", permission=Permission.IN_PROJECT, extension="storage", response=list[Pool]
)
async def list_pools(request: ApiRequest) -> Response:
    """List the storage pools sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    pools = sorted(
        (
            (id, record)
            for id, record in view.all(POOLS)
            if record.phase != "deleting" and not _is_hidden(request, view, record.name)
        ),
        key=lambda item: item[1].name,
    )
    if request.recursion:
        await take_turn()  # The users of each may be all instances.
        return sync_list(_render(request, view, id, record, None) for id, record in pools)
    return sync([_url(record.name) for _id, record in pools])


@blueprint.api_route(
    "POST", "/1.0/storage-pools", permission=Permission.ADMIN, extension="storage", target=True, body=PoolsPost
)
async def create_pool(request: ApiRequest) -> Response:
    """Create a storage pool on all members, or with `target`, define it as pending on one member."""
    body = await request.json(PoolsPost)
    node, view = request.node, request.node.store.view()
    record = pools_db.with_defaults(
        Record(name=body.name, driver=body.driver, description=body.description, config=body.config)
    )
    if (member := request.target(view)) is not None:
        await request.transact(lambda tx: pools_db.define(tx, record, member))
        return created(_url(body.name))
    leave_witness(request)
    async with request.services.storage.shared.creating(record) as made:
        id = await request.transact(lambda tx: pools_db.begin(tx, made, node.member))
        await request.services.storage.await_created(id)
    return created(_url(body.name))


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<name>",
    permission=Permission.IN_PROJECT,
    extension="storage",
    target=True,
    response=Pool,
)
async def show_pool(request: ApiRequest) -> Response:
    """Get a storage pool and its ETag. Member-specific keys are included only with `target`.

    Restricted clients do not see the configuration.
    """
    view = await request.view()
    id, record = view.get_by_name(POOLS, request.arguments["name"])
    _check_visible(request)
    target = request.target(view)
    etag = _etag(request, view, record, target) if request.caller.is_admin else None
    return sync(_render(request, view, id, record, target), etag=etag)


@blueprint.api_route(
    "PUT", "/1.0/storage-pools/<name>", permission=Permission.ADMIN, extension="storage", target=True, body=PoolPut
)
async def replace_pool(request: ApiRequest) -> Response:
    """Replace a storage pool's description and config, or with `target`, that member's keys.

    Omitted fields become empty.
    """
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH", "/1.0/storage-pools/<name>", permission=Permission.ADMIN, extension="storage", target=True, body=PoolPut
)
async def patch_pool(request: ApiRequest) -> Response:
    """Update a storage pool, merging config by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route("DELETE", "/1.0/storage-pools/<name>", permission=Permission.ADMIN, extension="storage")
async def delete_pool(request: ApiRequest) -> Response:
    """Delete an unused storage pool from all members."""
    name = request.arguments["name"]

    def remove(tx: Tx) -> tuple[Record, str, list[HostVolume]]:
        id, record = tx.get_by_name(POOLS, name)
        return record, pools_db.remove(tx, name), list(trash.volumes_in_pool(tx.peek, id))

    async def delete() -> None:
        # Wait for the outcome: a retry would no longer find the record of a shared pool's backing storage.
        record, id, trashed = await request.transact(remove, waits=True)
        await request.services.storage.await_removed(id)
        await request.services.storage.shared.remove(record, trashed)

    await request.view()
    leave_witness(request)
    copies.check_none(request.node.store.view(), f'delete storage pool "{name}"', pool=name)
    await request.services.storage.check_no_orphans(name)
    await request.node.operations.run_synchronous(delete)
    return empty()


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<name>/resources",
    permission=Permission.IN_PROJECT,
    extension="resources",
    target=True,
    response=Resources,
)
async def show_resources(request: ApiRequest) -> Response:
    """Get a storage pool's space and inode usage on one member."""
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    _check_visible(request)
    usage = await request.services.storage.driver(request.arguments["name"]).resources()
    return sync(Resources(Space(usage.total, usage.used), Inodes(usage.inodes_used, usage.inodes_total)))


@blueprint.api_route("POST", "/1.0/storage-pools/<name>/usage", permission=Permission.ADMIN, target=True)
async def measure_usage(request: ApiRequest) -> Response:
    """Measure what takes the space in a btrfs or ZFS pool on one member, and update the usage of its volumes.

    The operation's metadata has `contents`, a list with the `category` and the `used` bytes of each kind of data.
    """
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    storage = request.services.storage
    driver = storage.driver(request.arguments["name"])

    async def run(own: Operation) -> None:
        contents = await storage.contents.measure(driver)
        if not contents:
            command = shell_command("lxd-node storage info", driver.pool)
            raise Invalid(
                f'Cannot measure storage pool "{driver.pool}": only btrfs and ZFS can tell what takes their space. '
                f'For the total, run "{command}"'
            )
        await storage.estimates.refresh(driver)
        own.update(metadata={"contents": [{"category": name, "used": used} for name, used in contents.items()]})

    return operation(
        request.node.operations.create(
            kind="task",
            description="Measuring storage pool",
            resources={"storage_pools": [f"/1.0/storage-pools/{quote(driver.pool)}"]},
            run=run,
            cancel=True,
            delays_shutdown=False,
            requestor=request.caller.author,
        )
    )


def _is_hidden(request: ApiRequest, view: View, pool: str) -> bool:
    """Return whether the request's project may not use a pool at all."""
    project = find_project(view, request.project)
    return project is not None and (
        not restrictions.allows_pool(project, pool) or limits.configured(project).get(limits.POOL_PREFIX + pool) == 0
    )


def _check_visible(request: ApiRequest) -> None:
    """Raise NotFound if a restricted client asks for a hidden pool. An administrator must be able to edit any."""
    if not request.caller.is_admin and _is_hidden(request, request.node.store.view(), request.arguments["name"]):
        raise NotFound("Storage pool not found")


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    body = await request.json(PoolPut)
    view = await request.view()
    id, record = view.get_by_name(POOLS, request.arguments["name"])
    if (other := request.other_target(view)) is not None:
        return forward(request, other)  # Only the handling member is awaited without a timeout.
    target = request.target(view)

    def rule(tx: Tx) -> bool:
        old, description, config = tx.get(POOLS, id) or record, body.description, body.config or {}
        request.check_etag(_etag(request, tx, old, target))
        if merges:
            description = old.description if description is None else description
            config = pools_db.visible_config(tx, old, request.node.member, target) | config
        return pools_db.replace(tx, id, description or "", config, request.node.member, target)

    if await request.transact(rule):
        await request.services.storage.await_applied(id)
    return empty()


def _etag(request: ApiRequest, view: View, record: Record, target: int | None) -> str:
    return etag_of([record.name, record.driver, pools_db.visible_config(view, record, request.node.member, target)])


def _url(name: str) -> str:
    return f"/1.0/storage-pools/{quote(name, safe='')}"


def _render(request: ApiRequest, view: View, id: str, record: Record, target: int | None) -> Pool:
    return Pool(
        config=pools_db.visible_config(view, record, request.node.member, target) if request.caller.is_admin else {},
        description=record.description,
        name=record.name,
        driver=record.driver,
        used_by=request.caller.visible_urls(_used_by(view, id, record, target)),
        status=_status(record, target or request.node.member),
        locations=per_member_db.locations(record, view),
    )


def _status(record: Record, member: int) -> str:
    """Return a storage pool's status. As in LXD, it is `Unavailable` on a member that has failed to mount the pool."""
    status = per_member_db.status(record)
    return "Unavailable" if status == "Created" and record.member_state(member).reason else status


def _used_by(view: View, id: str, record: Record, target: int | None) -> list[str]:
    """Return a storage pool's `used_by` URLs: its volumes, then the profiles with a disk in the pool.

    If `target` is a member ID, only that member's volumes are included.
    """
    volumes = [
        *volumes_db.root_volumes(view, record.name),
        *(volume for _id, volume in volumes_db.all_volumes(view, id)),
    ]
    existing = [volume for volume in volumes if target in (None, volume.member)]
    custom = (volume for volume in existing if volume.kind == "custom")
    others = (volume for volume in existing if volume.kind != "custom")
    return [
        *sorted({url for other in others for url in volumes_db.used_by(view, record.name, other)}),
        *sorted(custom_volume_url(view, record, volume) for volume in custom),
        *(profile_url(*profile) for profile in pools_db.profiles_using(view, record.name)),
    ]
