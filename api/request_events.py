"""Lifecycle events for requests that write no database record, such as executing a command or reading a file.

The member that serves the request publishes the event, and the others relay it. It does not pass through Raft, so these
requests stay fast and work without quorum.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from lxdnode.api import audit, backup_stream
from lxdnode.api.request import ApiRequest
from lxdnode.api.types.instances import ExecPost
from lxdnode.node.images import db as image_db
from lxdnode.node.records.projects import IMAGES_FEATURE, with_project
from lxdnode.raft.fsm.transaction import Event

Context = dict[str, Any] | None
"""The context of an event, or None if the request causes no event."""


async def _no_context(_request: ApiRequest) -> Context:
    return {}


async def _path(request: ApiRequest) -> Context:
    """Return the `path` parameter. A request without one only lists files."""
    return {"path": path} if (path := request.query.get("path")) else None


async def _command(request: ApiRequest) -> Context:
    return {"command": (await request.json(ExecPost)).command}


async def _streamed(request: ApiRequest) -> Context:
    return {} if backup_stream.is_requested(request) else None


async def _console_type(_request: ApiRequest) -> Context:
    return {"type": "console"}


@dataclass(frozen=True)
class RequestEvent:
    """Lifecycle event of a successful request. `source` is a URL template, filled from the route's path variables."""

    action: str
    source: str
    context: Callable[[ApiRequest], Awaitable[Context]] = _no_context


_INSTANCE = "/1.0/instances/<name>"
_LOG, _BACKUP, _METADATA = f"{_INSTANCE}/logs/<file>", f"{_INSTANCE}/backups/<backup>", f"{_INSTANCE}/metadata"
_TEMPLATES = f"{_METADATA}/templates"
_VOLUME = "/1.0/storage-pools/<pool>/volumes/<type>/<name>"
_VOLUME_BACKUPS = f"{_VOLUME}/backups"
_VOLUME_BACKUP = f"{_VOLUME_BACKUPS}/<backup>"
_IMAGE, _OPERATION, _WARNING = "/1.0/images/<fingerprint>", "/1.0/operations/<id>", "/1.0/warnings/<uuid>"

REQUEST_EVENTS = {
    ("POST", f"{_INSTANCE}/exec"): RequestEvent("instance-exec", _INSTANCE, _command),
    ("POST", f"{_INSTANCE}/console"): RequestEvent("instance-console", _INSTANCE, _console_type),
    ("GET", f"{_INSTANCE}/console"): RequestEvent("instance-console-retrieved", _INSTANCE),
    ("DELETE", f"{_INSTANCE}/console"): RequestEvent("instance-console-reset", _INSTANCE),
    ("GET", f"{_INSTANCE}/files"): RequestEvent("instance-file-retrieved", _INSTANCE, _path),
    ("GET", f"{_INSTANCE}/directory"): RequestEvent("instance-file-retrieved", _INSTANCE, _path),
    ("POST", f"{_INSTANCE}/files"): RequestEvent("instance-file-pushed", _INSTANCE, _path),
    ("DELETE", f"{_INSTANCE}/files"): RequestEvent("instance-file-deleted", _INSTANCE, _path),
    ("GET", f"{_VOLUME}/files"): RequestEvent("storage-volume-file-retrieved", _VOLUME, _path),
    ("POST", f"{_VOLUME}/files"): RequestEvent("storage-volume-file-pushed", _VOLUME, _path),
    ("DELETE", f"{_VOLUME}/files"): RequestEvent("storage-volume-file-deleted", _VOLUME, _path),
    ("GET", _LOG): RequestEvent("instance-log-retrieved", _LOG),
    ("DELETE", _LOG): RequestEvent("instance-log-deleted", _LOG),
    ("GET", _METADATA): RequestEvent("instance-metadata-retrieved", _METADATA),
    ("PUT", _METADATA): RequestEvent("instance-metadata-updated", _METADATA),
    ("PATCH", _METADATA): RequestEvent("instance-metadata-updated", _METADATA),
    ("GET", _TEMPLATES): RequestEvent("instance-metadata-template-retrieved", _TEMPLATES, _path),
    ("POST", _TEMPLATES): RequestEvent("instance-metadata-template-created", _TEMPLATES, _path),
    ("PUT", _TEMPLATES): RequestEvent("instance-metadata-template-created", _TEMPLATES, _path),
    ("DELETE", _TEMPLATES): RequestEvent("instance-metadata-template-deleted", _TEMPLATES, _path),
    ("GET", f"{_BACKUP}/export"): RequestEvent("instance-backup-retrieved", _BACKUP),
    ("GET", f"{_VOLUME_BACKUP}/export"): RequestEvent("storage-volume-backup-retrieved", _VOLUME_BACKUP),
    ("POST", f"{_INSTANCE}/backups"): RequestEvent("instance-backup-retrieved", f"{_INSTANCE}/backups", _streamed),
    ("POST", _VOLUME_BACKUPS): RequestEvent("storage-volume-backup-retrieved", _VOLUME_BACKUPS, _streamed),
    ("GET", f"{_IMAGE}/export"): RequestEvent("image-retrieved", _IMAGE),
    ("POST", f"{_IMAGE}/export"): RequestEvent("image-retrieved", _IMAGE),
    ("POST", f"{_IMAGE}/secret"): RequestEvent("image-secret-created", _IMAGE),
    ("DELETE", _OPERATION): RequestEvent("operation-cancelled", _OPERATION),
    ("DELETE", _WARNING): RequestEvent("warning-deleted", _WARNING),
}
"""The events by the method and path of their route."""


async def publish(declared: RequestEvent, request: ApiRequest) -> None:
    """Publish the event of a request that this member has served successfully."""
    events = request.services.events
    if not events.has_listeners or (context := await declared.context(request)) is None:
        return
    source = declared.source
    for name, value in request.arguments.items():
        source = source.replace(f"<{name}>", quote(_expand(request, name, value), safe=""))
    if source.startswith("/1.0/images/"):
        source = with_project(source, request.project_for(IMAGES_FEATURE))
    elif not source.startswith("/1.0/warnings/"):
        source = with_project(source, request.project)
    events.request_served(Event(declared.action, source, context, requestor=audit.requestor(request)))


def _expand(request: ApiRequest, variable: str, value: str) -> str:
    """Return the value of a path variable, with an abbreviated image fingerprint in full."""
    if variable != "fingerprint":
        return value
    images = image_db.all_images(request.node.store.view(), request.project_for(IMAGES_FEATURE))
    return next((id for id, _image in images if id.startswith(value)), value)
