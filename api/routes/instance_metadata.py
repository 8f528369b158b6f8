"""The /1.0/containers/NAME/metadata endpoints for metadata.yaml and templates. As in LXD, they have no ETag."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw, sync
from lxdnode.api.route import route
from lxdnode.api.routes.instances import find_local_container
from lxdnode.api.types.metadata import MetadataPut
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.metadata import Metadata, decode, encode
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.instances.files import check_write_persists
from lxdnode.node.instances.records import Expanded

_EXTENSION = "container_edit_metadata"
_PATH = "/1.0/containers/<name>/metadata"
_TEMPLATES = f"{_PATH}/templates"


@route("GET", _PATH, extension=_EXTENSION, answer=Metadata)
async def show_metadata(call: ApiRequest) -> Response:
    """Get a container's metadata.yaml."""
    container = await find_local_container(call)
    volume = _volume(call, container)
    text = await trio.to_thread.run_sync(metadata.read_from_volume, volume)
    if text is None:
        raise NodeError(f"Container {call.arguments['name']} has no metadata.yaml: it was not created from an image")
    return sync(await trio.to_thread.run_sync(decode, text))


@route("PUT", _PATH, extension=_EXTENSION, body=MetadataPut)
async def replace_metadata(call: ApiRequest) -> Response:
    """Replace a container's metadata.yaml."""
    container = await find_local_container(call)
    volume = _volume(call, container)
    body = await call.json(MetadataPut)
    return await _change(call, container, partial(metadata.write_to_volume, volume, encode(body.to_metadata())))


@route("GET", _TEMPLATES, extension=_EXTENSION, answer=list[str])
async def read_templates(call: ApiRequest) -> Response:
    """List a container's template files, or with `path`, get the contents of one."""
    container = await find_local_container(call)
    volume = _volume(call, container)
    name = call.query.get("path", "")
    if not name:
        return sync(await trio.to_thread.run_sync(metadata.list_templates, volume))
    text = await trio.to_thread.run_sync(metadata.read_template, volume, name)
    if text is None:
        raise NotFound(f"Path '{name}' not found")
    return raw(text, {"Content-Disposition": f"inline;filename={quote(name)}"}, len(text))


@route("POST", _TEMPLATES, extension=_EXTENSION)
async def create_template(call: ApiRequest) -> Response:
    """Create a template file from the request body.

    This fails if the template exists, except for edits by the LXD 5 client.
    """
    return await _write(call, new=True)


@route("PUT", _TEMPLATES, extension=_EXTENSION)
async def replace_template(call: ApiRequest) -> Response:
    """Create or replace a template file from the request body."""
    return await _write(call, new=False)


@route("DELETE", _TEMPLATES, extension=_EXTENSION)
async def delete_template(call: ApiRequest) -> Response:
    """Delete a container's template file."""
    container = await find_local_container(call)
    volume = _volume(call, container)
    name = _name(call)
    if name not in await trio.to_thread.run_sync(metadata.list_templates, volume):
        metadata.check_template(name)
        raise NotFound(f"Path '{name}' not found")
    return await _change(call, container, partial(metadata.delete_template, volume, name))


async def _write(call: ApiRequest, *, new: bool) -> Response:
    container = await find_local_container(call)
    volume = _volume(call, container)
    name = _name(call)
    metadata.check_template(name)
    text = await call.body(metadata.MAX_FILE_SIZE)
    exists = name in await trio.to_thread.run_sync(metadata.list_templates, volume)
    if new and exists and not _is_edit(call, text):
        raise Invalid("Template already exists")
    return await _change(call, container, partial(metadata.write_template, volume, name, text))


def _is_edit(call: ApiRequest, text: bytes) -> bool:
    """Return whether a POST comes from `lxc config template edit` in LXD 5, which expects it to overwrite."""
    return bool(text) and call.headers.get("user-agent", "").startswith("LXD 5.")


def _name(call: ApiRequest) -> str:
    name = call.query.get("path", "")
    if not name:
        raise Invalid("missing path argument")
    return name


def _volume(call: ApiRequest, container: Expanded) -> Path:
    """Return the path of a local container's root volume."""
    return call.parts.storage.container_path(container.container.pool, container.name)


async def _change(call: ApiRequest, container: Expanded, write: Callable[[], None]) -> Response:
    check_write_persists(call.node, call.parts.containers.runner, container)
    await trio.to_thread.run_sync(write)
    check_write_persists(call.node, call.parts.containers.runner, container)
    return empty()
