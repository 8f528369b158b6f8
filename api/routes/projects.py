"""The /1.0/projects endpoints (API extension `projects`).

They ignore `?project`, so that a client can switch away from a current project that has been deleted.
"""

from contextlib import nullcontext, suppress

import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.project_deletion import emptied
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.projects import Project, ProjectPost, ProjectPut, ProjectResource, ProjectsPost, ProjectState
from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import logs
from lxdnode.node.machinery import budgets
from lxdnode.node.operations.operations import Operation
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects import limits, network_restrictions, record_budget
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import Project as Record
from lxdnode.node.records.projects import get_project, project_names
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("projects", __name__, needs_project=False)


@blueprint.api_route(
    "GET",
    "/1.0/projects",
    permission=Permission.CLIENT,
    response=list[Project],
    extension="projects",
)
async def list_projects(request: ApiRequest) -> Response:
    """List the projects sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.refresh_caller()
    names = filter(request.caller.may_view, project_names(view))
    return sync_list(
        _render(request, view, get_project(view, name)) if request.recursion else _url(name) for name in names
    )


@blueprint.api_route(
    "POST", "/1.0/projects", permission=Permission.CREATE_PROJECTS, body=ProjectsPost, extension="projects"
)
async def create_project(request: ApiRequest) -> Response:
    """Create a project. It gets its own images, profiles and volumes unless `features.*` says otherwise."""
    body = await request.json(ProjectsPost)

    def create(tx: Tx) -> None:
        project_db.create(tx, body.name, body.description, body.config)
        profile_db.add_first_devices(tx, body.name, body.storage, body.network)

    await request.transact(create)
    return created(_url(body.name))


@blueprint.api_route(
    "GET",
    "/1.0/projects/<name>",
    permission=Permission.VIEW_PROJECT,
    response=Project,
    extension="projects",
)
async def show_project(request: ApiRequest) -> Response:
    """Get a project and its ETag."""
    view = await request.view()
    record = get_project(view, request.arguments["name"])
    return sync(_render(request, view, record), etag=_etag(record))


@blueprint.api_route(
    "PUT", "/1.0/projects/<name>", permission=Permission.EDIT_PROJECT, body=ProjectPut, extension="projects"
)
async def replace_project(request: ApiRequest) -> Response:
    """Replace a project's description and config. Omitted fields become empty."""
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH", "/1.0/projects/<name>", permission=Permission.EDIT_PROJECT, body=ProjectPut, extension="projects"
)
async def patch_project(request: ApiRequest) -> Response:
    """Update a project, merging config by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route(
    "POST",
    "/1.0/projects/<name>",
    permission=Permission.EDIT_PROJECT,
    body=ProjectPost,
    extension="projects",
)
async def rename_project(request: ApiRequest) -> Response:
    """Rename an empty project. The response is an operation that does nothing, because LXD's clients expect one."""
    body = await request.json(ProjectPost)
    await request.transact(lambda tx: project_db.rename(tx, request.arguments["name"], body.name))

    async def already_done(_operation: Operation) -> None:
        pass

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Renaming project",
            run=already_done,
            requestor=request.caller.author,
        )
    )


@blueprint.api_route(
    "DELETE", "/1.0/projects/<name>", permission=Permission.DELETE_PROJECT, needs_slot=False, extension="projects"
)
async def delete_project(request: ApiRequest) -> Response:
    """Delete an empty project or, with `force`, a project and all its objects."""
    name = request.arguments["name"]
    is_forced = is_true(request.query.get("force")) and name != DEFAULT_PROJECT
    async with emptied(request, name) if is_forced else nullcontext(), request.concurrency_slot():
        await request.transact(lambda tx: project_db.remove(tx, name))
    return empty()


@blueprint.api_route(
    "GET",
    "/1.0/projects/<name>/state",
    permission=Permission.VIEW_PROJECT,
    response=ProjectState,
    extension="project_usage",
)
async def show_project_state(request: ApiRequest) -> Response:
    """Get the limits of a project, and how much of each is allocated."""
    view = await request.view()
    record = get_project(view, request.arguments["name"])
    maximums = network_restrictions.default_limits(record) | limits.configured(record)
    resources = {
        limit.replace(limits.POOL_PREFIX, "disk.", 1).removeprefix("limits."): ProjectResource(
            maximums.get(limit, -1), usage
        )
        for limit, usage in (await compute(limits.usage, view, record.name)).items()
    }
    if (limit := record_budget.limit_of(view, record.name, budgets.RECORDS)) is not None:
        resources["database"] = ProjectResource(limit, await compute(record_budget.usage, view, record.name))
    if (limit := record_budget.limit_of(view, record.name, budgets.LOGS)) is not None:
        resources["logs"] = ProjectResource(limit, await _log_usage(request, view, record.name))
    return sync(ProjectState(resources))


async def _log_usage(request: ApiRequest, view: View, name: str) -> int:
    """Return the bytes of a project's logs on the reachable member that has most. Another member gets only ours."""
    node = request.node
    sizes = [await compute(logs.usage, node.directory, view, name)]

    async def ask(member: int) -> None:
        with suppress(NodeError):
            response = await node.peers.query(member, f"{_url(name)}/state")
            sizes.append(response.metadata()["resources"]["logs"]["Usage"])

    if request.caller.member is None:
        hosts = {instance.member for _id, instance in view.in_project(INSTANCES, name)}
        async with trio.open_nursery() as nursery:
            for member in hosts & node.members.reachable() - {node.member}:
                nursery.start_soon(ask, member)
    return max(sizes)


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    name, body = request.arguments["name"], await request.json(ProjectPut)

    def change(tx: Tx) -> None:
        old = get_project(tx, name)
        request.check_etag(_etag(old))
        description = old.description if merges and body.description is None else body.description or ""
        project_db.replace(tx, name, description, (old.config if merges else {}) | (body.config or {}))

    await request.transact(change, pure=True)
    return empty()


def _url(name: str) -> str:
    return f"/1.0/projects/{name}"


def _etag(record: Record) -> str:
    return etag_of([record.description, record.config])


def _render(request: ApiRequest, view: View, record: Record) -> Project:
    used_by = request.caller.visible_urls(project_db.used_by(view, record.name))
    return Project(record.name, record.description, record.config, used_by)
