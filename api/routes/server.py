"""/ and /1.0: what this server is, and its configuration (spec/rest.md 2)."""

from typing import Any

from quart.wrappers import Response

from lxdnode.api.extensions import ADVERTISED
from lxdnode.api.forward import forward
from lxdnode.api.request import Call
from lxdnode.api.responses import empty, etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.types.server import Memory, Processors, ServerPut, ServerResources, Socket
from lxdnode.api.types.storage import Inodes, Resources, Space
from lxdnode.drivers.host import hardware
from lxdnode.node.members.trust import check_lasts
from lxdnode.node.server.description import environment
from lxdnode.node.settings.keys import render
from lxdnode.node.settings.settings import effective
from lxdnode.node.store.documents import View


@route("ANY", "/", guest=True)
async def list_versions(call: Call) -> Response:
    """The versions of the API."""
    return sync(["/1.0"])


@route("GET", "/1.0", guest=True, hot=True, target=True)
def show_server(call: Call) -> Response:
    """What this server is and can do; its configuration and environment for trusted callers only."""
    # LXD has renamed the method together with the key.
    names = {"candid": call.node.logins.server, "macaroons": call.node.settings.get("core.macaroon.endpoint")}
    shown = {
        "api_extensions": ADVERTISED,
        "api_status": "stable",
        "api_version": "1.0",
        "auth": "trusted" if call.caller.trusted else "untrusted",
        "public": False,
        "auth_methods": ["tls", *(name for name, server in names.items() if server)],
    }
    if not call.caller.trusted:
        return sync(shown)
    if (target := call.other_target(call.node.store.view())) is not None:
        return forward(call, target)
    config = render(call.node.settings.all())
    return sync(shown | {"config": config, "environment": _environment(call)}, etag=etag_of(config))


def _environment(call: Call) -> dict[str, Any]:
    node, parts = call.node, call.parts
    return environment(
        node.store.view(),
        node.member,
        parts.facts,
        node.shown,
        node.settings.get("core.https_address"),
        parts.storage.in_use(),
        parts.containers.runner.version,
        node.store.excluded,
    )


@route("PUT", "/1.0", target=True, body=ServerPut, once=True)
async def replace_configuration(call: Call) -> Response:
    """Replaces the configuration; a key that is absent goes back to its default."""
    return await _change(call, replace=True)


@route("PATCH", "/1.0", extension="patch", target=True, body=ServerPut, once=True)
async def patch_configuration(call: Call) -> Response:
    """Changes the given keys."""
    return await _change(call, replace=False)


@route("GET", "/1.0/resources", extension="resources", target=True, answer=ServerResources)
async def show_resources(call: Call) -> Response:
    """The processors and the memory of a member."""
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    chips = [
        Socket(one.cores, one.threads, one.frequency, one.turbo, name=one.vendor, vendor=one.model)
        for one in hardware.sockets()
    ]
    cpu = Processors(chips, total=sum(chip.threads for chip in chips))
    return sync(ServerResources(cpu, Memory(*hardware.memory_usage()), Resources(Space(0), Inodes(0, 0))))


async def _change(call: Call, replace: bool) -> Response:
    body = await call.json(ServerPut)
    if body.config is None and not replace:
        return empty()
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)

    def check(view: View) -> None:
        check_lasts(call.caller, view)
        call.match(etag_of(render(effective(view, call.node.member))))

    call.match_early(etag_of(render(call.node.settings.all())))
    await call.parts.configuration.change(
        body.config or {}, replace, call.caller.author, call.request, call.transaction, check
    )
    return empty()
