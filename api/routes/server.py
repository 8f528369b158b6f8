"""The /, /1.0 and /1.0/resources endpoints: server information and configuration."""

import socket
from typing import Any

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api import config_metadata
from lxdnode.api.extensions import ADVERTISED
from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, redirect, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.server import ServerPut
from lxdnode.drivers.hardware import free_devices, inventory
from lxdnode.drivers.hardware.free_devices import FreeDevices
from lxdnode.drivers.hardware.types import Inventory
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage import registry
from lxdnode.node.auth.trust import check_still_trusted
from lxdnode.node.records.networks import find_network
from lxdnode.node.server.environment import addresses_of, environment
from lxdnode.node.settings.keys import HEALING_THRESHOLD, PASSWORD, render
from lxdnode.node.settings.settings import effective
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

blueprint = ApiBlueprint("server", __name__, needs_project=False)
_EXTENSIONS = msgspec.Raw(msgspec.json.encode(ADVERTISED))


@blueprint.api_route("ANY", "/", permission=Permission.CLIENT, allow_untrusted=True)
async def list_versions(request: ApiRequest) -> Response:
    """List the supported API versions. A browser is redirected to the web UI instead."""
    if request.method == "GET" and "text/html" in request.headers.get("accept", ""):
        return redirect("/ui/")
    return sync(["/1.0"])


@blueprint.api_route(
    "GET", "/1.0", permission=Permission.CLIENT, allow_untrusted=True, needs_slot=False, target=True, query=("project",)
)
async def show_server(request: ApiRequest) -> Response:
    """Get the server's API information. Trusted clients also get its environment, administrators its configuration.

    Of the configuration, other trusted clients get only `cluster.healing_threshold`.
    """
    if not request.caller.trusted:
        return sync(_public_info(request))
    if (target := request.other_target(request.node.store.view())) is not None:
        return forward(request, target)
    shared, etag = _info_cache.render(request)
    client = request.caller.requestor
    own = {"auth_user_name": client.get("username", ""), "auth_user_method": client.get("protocol", "cluster")}
    return sync(msgspec.Raw(b"%b,%b" % (bytes(shared)[:-1], msgspec.json.encode(own)[1:])), etag)


def _public_info(request: ApiRequest) -> dict[str, Any]:
    # LXD renamed the authentication method along with its configuration key.
    names = {"candid": request.node.logins.server, "macaroons": request.node.settings.get("core.macaroon.endpoint")}
    methods = ["tls", *(name for name, server in names.items() if server)]
    return {
        "api_extensions": _EXTENSIONS,
        "api_status": "stable",
        "api_version": "1.0",
        "auth": "trusted" if request.caller.trusted else "untrusted",
        "public": False,
        "auth_methods": [*methods, "oidc"] if request.node.trust.oidc.provider else methods,
    }


class _InfoCache:
    """The last response to a trusted client's GET /1.0, which every client requests first."""

    def __init__(self) -> None:
        self._key: object = None
        self._response = msgspec.Raw(), ""

    def render(self, request: ApiRequest) -> tuple[msgspec.Raw, str]:
        """Return the response's metadata as JSON, and its ETag."""
        node = request.node
        # Everything that the response depends on, and that can change while the daemon runs.
        key = (
            (node.log, node.log.state.index, node.store.exclusion_reason, node.server_keypair.fingerprint),
            (addresses_of(node.settings.get("core.https_address")), socket.gethostname()),
            [driver.version for driver in request.services.instances.runner.drivers.values()],
            (request.caller.is_admin, request.project, _is_incus(request)),
        )
        if key != self._key:
            config = render(node.settings.all())
            if not request.caller.is_admin:  # Whoever protects an instance must know whether failover is on.
                config = {name: value for name, value in config.items() if name == HEALING_THRESHOLD}
            etag = etag_of(config)
            if _is_incus(request) and PASSWORD in config:
                config[PASSWORD] = "true"
            details = {"config": config, "environment": _environment(request) | {"project": request.project}}
            self._key, self._response = key, (msgspec.Raw(msgspec.json.encode(_public_info(request) | details)), etag)
        return self._response


_info_cache = _InfoCache()


def _is_incus(request: ApiRequest) -> bool:
    """Return whether the client is Incus's, which fails on the boolean that stands for the trust password."""
    return "incus" in request.headers.get("user-agent", "").lower()


def _environment(request: ApiRequest) -> dict[str, Any]:
    node, services = request.node, request.services
    return environment(
        node.store.view(),
        node.member,
        services.host_info,
        node.server_keypair,
        node.settings.get("core.https_address"),
        services.storage.driver_versions(),
        {type: driver.version for type, driver in services.instances.runner.drivers.items() if driver.version},
        services.instances.runner.drivers[CONTAINER].features,
        node.store.exclusion_reason,
    )


@blueprint.api_route(
    "GET", "/1.0/metadata/configuration", permission=Permission.CLIENT, extension="metadata_configuration"
)
async def show_configuration_metadata(request: ApiRequest) -> Response:
    """Get the type, default and description of every configuration key."""
    return sync(config_metadata.describe_all())


@blueprint.api_route(
    "GET", "/1.0/metadata/storage-drivers", permission=Permission.CLIENT, response=list[registry.StorageDriver]
)
async def list_storage_drivers(request: ApiRequest) -> Response:
    """List the storage drivers and what they can do, the most recommended first."""
    return sync(registry.describe_all())


@blueprint.api_route("PUT", "/1.0", permission=Permission.ADMIN, target=True, body=ServerPut)
async def replace_configuration(request: ApiRequest) -> Response:
    """Replace the server configuration. Omitted keys are reset to their defaults."""
    return await _change(request, replace=True)


@blueprint.api_route("PATCH", "/1.0", permission=Permission.ADMIN, extension="patch", target=True, body=ServerPut)
async def patch_configuration(request: ApiRequest) -> Response:
    """Update the given keys of the server configuration."""
    return await _change(request, replace=False)


@blueprint.api_route(
    "GET",
    "/1.0/resources",
    permission=Permission.VIEW_RESOURCES,
    extension="resources",
    target=True,
    response=Inventory,
)
async def show_resources(request: ApiRequest) -> Response:
    """Get a member's hardware: CPUs, memory, GPUs, network cards, disks, USB and PCI devices, and DMI data."""
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    return sync(await inventory.collect())


@blueprint.api_route("GET", "/1.0/resources/free", permission=Permission.ADMIN, target=True, response=FreeDevices)
async def show_free_devices(request: ApiRequest) -> Response:
    """Get a member's blank disks, and the interfaces that a new network could use."""
    view = await request.view()
    if (target := request.other_target(view)) is not None:
        return forward(request, target)
    disks = await free_devices.disks(request.node.directory)
    interfaces = await trio.to_thread.run_sync(free_devices.host_interfaces)
    return sync(
        FreeDevices(
            disks, [interface for interface in interfaces if not find_network(view, interface.name, DEFAULT_PROJECT)]
        )
    )


async def _change(request: ApiRequest, replace: bool) -> Response:
    body = await request.json(ServerPut)
    if body.config is None and not replace:
        return empty()
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)

    values = body.config or {}
    if _is_incus(request) and values.get(PASSWORD) == "true":
        values[PASSWORD] = True

    def check(view: View) -> None:
        check_still_trusted(request.caller, view)
        request.check_etag(etag_of(render(effective(view, request.node.member))))

    request.check_etag(etag_of(render(request.node.settings.all())))
    await request.services.configuration.change(
        values, replace, request.caller.author, request.description, check, request.check_safeguards
    )
    return empty()
