"""The /, /1.0 and /1.0/resources endpoints: server information and configuration."""

from typing import Any

from quart.wrappers import Response

from lxdnode.api.extensions import ADVERTISED
from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.types.server import Memory, Processors, ServerPut, ServerResources, Socket
from lxdnode.api.types.storage import Inodes, Resources, Space
from lxdnode.drivers.linux import hardware
from lxdnode.node.auth.trust import check_still_trusted
from lxdnode.node.server.environment import environment
from lxdnode.node.settings.keys import render
from lxdnode.node.settings.settings import effective
from lxdnode.node.store.tables import View


@route("ANY", "/", guest=True)
async def list_versions(call: ApiRequest) -> Response:
    """List the supported API versions."""
    return sync(["/1.0"])


@route("GET", "/1.0", guest=True, hot=True, target=True)
def show_server(call: ApiRequest) -> Response:
    """Get the server's API information. Trusted clients also get its configuration and environment."""
    # LXD renamed the authentication method along with its configuration key.
    names = {"candid": call.node.logins.server, "macaroons": call.node.settings.get("core.macaroon.endpoint")}
    info = {
        "api_extensions": ADVERTISED,
        "api_status": "stable",
        "api_version": "1.0",
        "auth": "trusted" if call.caller.trusted else "untrusted",
        "public": False,
        "auth_methods": ["tls", *(name for name, server in names.items() if server)],
    }
    if not call.caller.trusted:
        return sync(info)
    if (target := call.other_target(call.node.store.view())) is not None:
        return forward(call, target)
    config = render(call.node.settings.all())
    return sync(info | {"config": config, "environment": _environment(call)}, etag=etag_of(config))


def _environment(call: ApiRequest) -> dict[str, Any]:
    node, parts = call.node, call.parts
    return environment(
        node.store.view(),
        node.member,
        parts.facts,
        node.server_keypair,
        node.settings.get("core.https_address"),
        parts.storage.driver_versions(),
        parts.containers.runner.driver.version,
        node.store.exclusion_reason,
    )


@route("PUT", "/1.0", target=True, body=ServerPut, once=True)
async def replace_configuration(call: ApiRequest) -> Response:
    """Replace the server configuration. Omitted keys are reset to their defaults."""
    return await _change(call, replace=True)


@route("PATCH", "/1.0", extension="patch", target=True, body=ServerPut, once=True)
async def patch_configuration(call: ApiRequest) -> Response:
    """Update the given keys of the server configuration."""
    return await _change(call, replace=False)


@route("GET", "/1.0/resources", extension="resources", target=True, answer=ServerResources)
async def show_resources(call: ApiRequest) -> Response:
    """Get a member's CPU and memory resources."""
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    chips = [
        Socket(one.cores, one.threads, one.frequency, one.turbo, name=one.vendor, vendor=one.model)
        for one in hardware.sockets()
    ]
    cpu = Processors(chips, total=sum(chip.threads for chip in chips))
    return sync(ServerResources(cpu, Memory(*hardware.memory_usage()), Resources(Space(0), Inodes(0, 0))))


async def _change(call: ApiRequest, replace: bool) -> Response:
    body = await call.json(ServerPut)
    if body.config is None and not replace:
        return empty()
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)

    def check(view: View) -> None:
        check_still_trusted(call.caller, view)
        call.check_etag(etag_of(render(effective(view, call.node.member))))

    call.check_etag_early(etag_of(render(call.node.settings.all())))
    await call.parts.configuration.change(
        body.config or {}, replace, call.caller.author, call.request, call.transaction, check
    )
    return empty()
