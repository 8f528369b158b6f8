"""Single files of a custom volume. With these routes, `lxd-node compose up` applies local edits to its copies.

The file API of instances cannot do that: it does not write to the volumes of a stopped container, and after
`compose down` there is no container at all. The path and the headers are named as in Incus. But symlinks are never
followed here, so its extension `file_storage_volume` is not advertised.
"""

import errno
import hashlib
import os
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import TypeVar

import trio
from quart.wrappers import Response

from lxdnode.api.forward import OnOtherMember
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes import instance_files
from lxdnode.api.routes.storage_volumes import locate
from lxdnode.api.types.files import VolumeFileStatus
from lxdnode.drivers.config import is_true
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.blocking_io import close, thread_limiter
from lxdnode.drivers.storage.keys import LAST_MAP, UNMAPPED
from lxdnode.drivers.storage.volume_files import VolumeFile, located
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Invalid, NodeError, NotFound, PreconditionFailed
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.records.storage import to_driver_volume
from lxdnode.node.storage import volumes_db

blueprint = ApiBlueprint("storage_volume_files", __name__)

T = TypeVar("T")
_VOLUME = "/1.0/storage-pools/<pool>/volumes/<type>/<name>"
_route = partial(blueprint.api_route, target=True)
_CHUNK = 2**20
_LIGHT_SIZE = 64 * 2**20
"""The bytes that are hashed without waiting for a turn at heavy work."""
_MAX_PATH = 4096
_MAX_DEPTH = 128
"""Each directory of a path takes a descriptor during the request."""


@_route("GET", f"{_VOLUME}/file-status", permission=Permission.EXPORT_VOLUMES, response=VolumeFileStatus)
async def show_volume_file(request: ApiRequest) -> Response:
    """Get the metadata of the file `path` in a custom volume.

    A regular file of up to `hash-limit` bytes comes with its SHA-256. With `names=true`, a directory has its entries.
    """
    text = request.query.get("hash-limit", "0")
    if not (text.isascii() and text.isdecimal() and len(text) < 20):
        raise Invalid("Invalid hash-limit: expected a number of bytes")
    async with request.turn() if int(text) > _LIGHT_SIZE else nullcontext(), _opened(request) as (id, file):
        status = await _in_thread(id, file.status)
        [target] = instance_files.sanitize_names([status.target])
        result = VolumeFileStatus(status.type, status.uid, status.gid, status.mode, status.size, status.version, target)
        if status.type == "file" and status.size <= int(text):
            result.sha256 = await _hash(id, file, status.size)
        if status.type == "directory" and is_true(request.query.get("names")):
            result.names = await _in_thread(id, lambda: instance_files.sanitize_names(file.names()))
    return sync(result)


async def _hash(id: str, file: VolumeFile, size: int) -> str:
    digest = hashlib.sha256()
    descriptor = await _in_thread(id, file.open_content)

    def add(offset: int) -> None:
        digest.update(os.pread(descriptor, _CHUNK, offset))

    try:
        for offset in range(0, size, _CHUNK):
            await _in_thread(id, add, offset)
    finally:
        await close(id, descriptor)
    return digest.hexdigest()


@_route("GET", f"{_VOLUME}/files", permission=Permission.EXPORT_VOLUMES)
async def read_volume_file(request: ApiRequest) -> Response:
    """Get the contents of the regular file `path` in a custom volume."""
    async with _opened(request) as (id, file):
        descriptor = await _in_thread(id, file.open_content)
    size = os.fstat(descriptor).st_size
    return raw(instance_files.stream_content(id, descriptor, 0, size, nullcontext()), length=size)


@_route("POST", f"{_VOLUME}/files", permission=Permission.EDIT_VOLUMES)
async def write_volume_file(request: ApiRequest) -> Response:
    """Put a file, directory or symlink at `path` in a custom volume. The client also needs access to instances' files.

    X-LXD-type, X-LXD-uid, X-LXD-gid and X-LXD-mode are as for an instance. X-LXD-write is `replace`, `overwrite`, which
    keeps the inode, or `attributes`, which keeps the contents. If-Match can name the file's `version`, or `none`.
    """
    kind = request.headers.get("x-lxd-type") or "file"
    write = request.headers.get("x-lxd-write") or "replace"
    version = request.headers.get("if-match", "")
    attributes = instance_files.requested_attributes(request)
    async with _opened(request, is_change=True) as (id, file):
        if write not in ("replace", "overwrite", "attributes"):
            raise Invalid(f"Bad file write mode: {write}")
        if write == "attributes":
            await _in_thread(id, file.set_attributes, attributes, version)
        elif kind == "directory":
            await _in_thread(id, file.make_directory, attributes)
        elif kind == "symlink":
            target = await request.body()
            if b"\0" in target:
                raise Invalid("The target of the symlink contains a NUL byte")
            await _in_thread(id, file.make_symlink, target, attributes, version)
        elif kind == "file":
            upload = await _in_thread(id, file.open_upload)
            try:
                async for piece in instance_files.regrouped(request.stream()):
                    await _in_thread(id, instance_files.write_all, upload, piece)
                install = file.overwrite if write == "overwrite" else file.replace
                await _in_thread(id, install, upload, attributes, version)
            finally:
                await close(id, upload)  # Freeing a large file takes time.
        else:
            raise Invalid(f"Bad file type: {kind}")
    return empty()


@_route("DELETE", f"{_VOLUME}/files", permission=Permission.EDIT_VOLUMES)
async def delete_volume_file(request: ApiRequest) -> Response:
    """Delete the file or empty directory `path` in a custom volume. The client also needs access to instances' files.

    If-Match can name the file's `version`.
    """
    async with _opened(request, is_change=True) as (id, file):
        await _in_thread(id, file.delete, request.headers.get("if-match", ""))
    return empty()


async def _in_thread(id: str, work: Callable[..., T], *arguments: object) -> T:
    """Run a call in one of a volume's own threads, because a container can keep a directory of the volume locked."""
    return await trio.to_thread.run_sync(work, *arguments, limiter=thread_limiter(id))


@asynccontextmanager
async def _opened(request: ApiRequest, *, is_change: bool = False) -> AsyncIterator[tuple[str, VolumeFile]]:
    """Yield the ID of a request's volume and its file, until the volume is moved, restored, renamed or deleted."""
    if is_change:  # An instance may run the programs in the volume.
        request.require(Entitlement.FILES)
    if (kind := request.arguments["type"]) != "custom":
        raise Invalid(f'Invalid storage volume type "{kind}": only the files of custom volumes can be accessed')
    member, id = locate(request, await request.view())
    if member != request.node.member:
        raise OnOtherMember(member)
    path = instance_files.requested_path(request)
    names = path.removeprefix("/").split("/")
    if {"", ".", ".."} & set(names) or len(path) > _MAX_PATH or len(names) > _MAX_DEPTH:
        raise Invalid(f'Invalid path in a volume: use at most {_MAX_DEPTH} names, and no "." or ".."')
    storage = request.services.storage
    with request.node.locks.session(id, {Effect.REPLACES_FILES}), ExitStack() as opened:
        if is_change:  # The lock completes an interrupted restore, and refuses a volume that is failing over.
            async with storage.volumes.snapshots.locked(id, Action.SCHEDULED):
                pass
        pool, volume = volumes_db.locate_on_member(request.node.store.view(), id, member)
        volumes_db.check_mountable(volume)
        if is_true(volume.config.get(UNMAPPED)):
            raise Invalid(
                f'Volume "{volume.name}" has {UNMAPPED}=true, so its files cannot be accessed directly. Access its '
                "files through an instance"
            )
        top = storage.driver(pool).path(to_driver_volume(volume))
        file = located(top, names, idmap.decode(volume.config.get(LAST_MAP, "")))
        try:
            yield id, await _in_thread(id, opened.enter_context, file)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                raise NotFound(
                    f"Volume \"{volume.name}\" has no file '{path}', or the path leads through a symlink, which is "
                    "not followed"
                ) from None
            failure = PreconditionFailed if error.errno == errno.ESTALE else NodeError
            raise failure(f"File '{path}' in volume \"{volume.name}\": {error.strerror}") from None
        return
    raise NodeError("The volume is being moved, restored, renamed or deleted. Try again when that has finished")
