"""The /1.0/instances/NAME/metadata endpoints for metadata.yaml and templates."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_instance_with_files
from lxdnode.api.types.metadata import MetadataPut
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.metadata import Metadata, decode, encode
from lxdnode.node.errors import Invalid, NotFound, TooLarge
from lxdnode.node.instances.sessions.files import check_write_persists
from lxdnode.node.records.instances import Expanded

blueprint = ApiBlueprint("instance_metadata", __name__)

_EXTENSION = "container_edit_metadata"
_PATH = "/1.0/instances/<name>/metadata"
_TEMPLATES = f"{_PATH}/templates"


@blueprint.api_route("GET", _PATH, permission=Permission.FILES, extension=_EXTENSION, response=Metadata)
async def show_metadata(request: ApiRequest) -> Response:
    """Get an instance's metadata.yaml and its ETag. All fields are empty if the instance has no such file."""
    current = await _read(request, await find_instance_with_files(request))
    return sync(current, etag=etag_of(current))


@blueprint.api_route("PUT", _PATH, permission=Permission.FILES, extension=_EXTENSION, body=MetadataPut)
async def replace_metadata(request: ApiRequest) -> Response:
    """Replace an instance's metadata.yaml."""
    instance = await find_instance_with_files(request)
    if request.headers.get("if-match"):  # Otherwise a file that cannot be parsed could not be replaced.
        request.check_etag(etag_of(await _read(request, instance)))
    body = await request.json(MetadataPut)
    return await _write_metadata(request, instance, body.apply_to(Metadata()))


@blueprint.api_route("PATCH", _PATH, permission=Permission.FILES, extension=_EXTENSION, body=MetadataPut)
async def patch_metadata(request: ApiRequest) -> Response:
    """Update an instance's metadata.yaml, merging properties and templates by key. Omitted fields are unchanged."""
    instance = await find_instance_with_files(request)
    body, current = await request.json(MetadataPut), await _read(request, instance)
    request.check_etag(etag_of(current))
    return await _write_metadata(request, instance, body.apply_to(current))


async def _read(request: ApiRequest, instance: Expanded) -> Metadata:
    text = await trio.to_thread.run_sync(metadata.read_from_volume, _volume(request, instance))
    return Metadata() if text is None else await compute(decode, text)


async def _write_metadata(request: ApiRequest, instance: Expanded, new: Metadata) -> Response:
    text = await compute(encode, new)
    if len(text) > metadata.MAX_FILE_SIZE:
        raise TooLarge(f"metadata.yaml would have {len(text)} bytes, but at most {metadata.MAX_FILE_SIZE} are allowed")
    return await _change(request, instance, partial(metadata.write_to_volume, _volume(request, instance), text))


@blueprint.api_route("GET", _TEMPLATES, permission=Permission.FILES, extension=_EXTENSION, response=list[str])
async def read_templates(request: ApiRequest) -> Response:
    """List an instance's template files, or with `path`, get the contents of one."""
    instance = await find_instance_with_files(request)
    volume = _volume(request, instance)
    name = request.query.get("path", "")
    if not name:
        return sync(await trio.to_thread.run_sync(metadata.list_templates, volume))
    text = await trio.to_thread.run_sync(metadata.read_template, volume, name)
    if text is None:
        raise NotFound(f'Template "{name}" not found')
    return raw(text, {"Content-Disposition": f"inline;filename={quote(name)}"}, len(text))


@blueprint.api_route("POST", _TEMPLATES, permission=Permission.FILES, extension=_EXTENSION)
async def create_template(request: ApiRequest) -> Response:
    """Create or replace a template file from the request body. Under /1.0/containers it must not exist."""
    return await _write(request, new=request.is_legacy)


@blueprint.api_route("PUT", _TEMPLATES, permission=Permission.FILES, extension=_EXTENSION)
async def replace_template(request: ApiRequest) -> Response:
    """Create or replace a template file from the request body."""
    return await _write(request, new=False)


@blueprint.api_route("DELETE", _TEMPLATES, permission=Permission.FILES, extension=_EXTENSION)
async def delete_template(request: ApiRequest) -> Response:
    """Delete an instance's template file."""
    instance = await find_instance_with_files(request)
    volume = _volume(request, instance)
    name = _name(request)
    if name not in await trio.to_thread.run_sync(metadata.list_templates, volume):
        metadata.check_template(name)
        raise NotFound(f'Template "{name}" not found')
    return await _change(request, instance, partial(metadata.delete_template, volume, name))


async def _write(request: ApiRequest, *, new: bool) -> Response:
    instance = await find_instance_with_files(request)
    volume = _volume(request, instance)
    name = _name(request)
    metadata.check_template(name)
    text = await request.body(metadata.MAX_FILE_SIZE)
    if new and name in await trio.to_thread.run_sync(metadata.list_templates, volume):
        raise Invalid("Template already exists: choose another name, or replace it with PUT")
    return await _change(request, instance, partial(metadata.write_template, volume, name, text))


def _name(request: ApiRequest) -> str:
    name = request.query.get("path", "")
    if not name:
        raise Invalid(with_remedy("missing path argument", "Add ?path=PATH to the URL"))
    return name


def _volume(request: ApiRequest, instance: Expanded) -> Path:
    """Return the path of a local instance's root volume."""
    return request.services.storage.instance_path(instance.record.pool, instance.qualified_name)


async def _change(request: ApiRequest, instance: Expanded, write: Callable[[], None]) -> Response:
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    await trio.to_thread.run_sync(write)
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    return empty()
