"""The /1.0/instances/NAME/files endpoints, for running and stopped containers and running virtual machines.

The runtime driver confines path resolution to the container's root file system.
"""

import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath
from typing import Any, BinaryIO, TypeVar
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api import audit
from lxdnode.api.image_transfer import parse_range
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import Upgrade, empty, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_instance_with_files
from lxdnode.api.types.files import MAX_ENTRIES, Directory, DirectoryEntry
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux import capabilities
from lxdnode.drivers.linux.blocking_io import close, open_files, thread_limiter
from lxdnode.drivers.linux.files import RAMFS, TMPFS, Attributes, ListedFile, Root, Status, file_system_type
from lxdnode.drivers.storage.tar_transfer import prepend
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.sessions.files import (
    check_write_persists,
    has_memory_limit,
    open_root,
    release_at_stop,
    serve_sftp,
    write_to_memory,
)
from lxdnode.node.instances.sessions.guest_files import GuestFile
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records.instances import Expanded

blueprint = ApiBlueprint("instance_files", __name__)

_CHUNK = 2**20
"""Bytes per read or write in a worker thread. With 256 KiB, throughput drops by a third."""
_MAX_LINKS = 40
_MAX_UNSIZED_BYTES = 64 * 2**20
"""Maximum bytes read from a file that reports no size, such as those in /proc."""
_FILE_MODE = 0o644
"""Mode of a new file for which the client requests none."""
T = TypeVar("T")


# Declared before GET, whose rule would also match HEAD.
@blueprint.api_route("HEAD", "/1.0/instances/<name>/files", permission=Permission.FILES, extension="instance_file_head")
async def stat_file(request: ApiRequest) -> Response:
    """Get the type, owner, mode, size and modification time of a file in an instance, as response headers."""
    instance = await find_instance_with_files(request)
    path = requested_path(request)
    try:
        if remote := _guest_file(request, instance):
            status = await remote.status()
        else:
            status = await _in_root(request, instance, lambda root: root.status(path))
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(with_remedy("Not Found", f"File '{path}' not found")) from None
    return raw(b"", _headers(status), status.size if status.type == "file" else 0)


@blueprint.api_route("GET", "/1.0/instances/<name>/files", permission=Permission.FILES)
async def read_file(request: ApiRequest) -> Response:
    """Get a file's contents, a symlink's target or a directory's entries from an instance."""
    instance = await find_instance_with_files(request)
    path = requested_path(request)
    runner = request.services.instances.runner
    is_limited = has_memory_limit(live := runner.live(instance.id))
    content: list[str] | str | bytes | int | None
    try:
        if remote := _guest_file(request, instance):
            status, content = await remote.read()
        else:
            status, content = await _in_root(
                request, instance, lambda root: _read(root, path, is_limited), _open_descriptors
            )
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(with_remedy("Not Found", f"File '{path}' not found")) from None
    headers = _headers(status)
    if isinstance(content, list):
        response = sync(sanitize_names(content))
        response.headers.extend(headers)
        return response
    name = quote(PurePosixPath(path).name)
    headers["Content-Disposition"] = f"inline;filename={name}"
    if isinstance(content, str):
        return raw(os.fsencode(content) + (b"\n" if request.is_legacy else b""), headers)
    byte_range = parse_range(
        request.headers.get("range", ""), len(content) if isinstance(content, bytes) else status.size
    )
    if isinstance(content, bytes):
        return byte_range.to_response(content[byte_range.first : byte_range.first + byte_range.length], headers)
    if content is None:
        chunks = GuestFile(runner, instance, path).stream(byte_range.first, byte_range.length)
        return byte_range.to_response(chunks, headers)
    guard = release_at_stop(request.services.node.jobs, instance.id, live, content)
    return byte_range.to_response(
        stream_content(instance.id, content, byte_range.first, byte_range.length, guard), headers
    )


@blueprint.api_route("GET", "/1.0/instances/<name>/directory", permission=Permission.FILES, response=Directory)
async def list_directory(request: ApiRequest) -> Response:
    """List the directory `path` in an instance, with the type, size and modification time of each entry."""
    instance = await find_instance_with_files(request)
    path = requested_path(request)
    try:
        if remote := _guest_file(request, instance):
            entries, total = await remote.entries(MAX_ENTRIES)
        else:
            entries, total = await _in_root(request, instance, lambda root: root.entries(path, MAX_ENTRIES))
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(f"The instance has no directory '{path}'") from None
    return sync(Directory([_render_entry(entry) async for entry in Sliced(entries)], total))


def _render_entry(entry: ListedFile) -> DirectoryEntry:
    name, target = (os.fsencode(text).decode(errors="replace") for text in (entry.name, entry.target))
    size = entry.status.size if entry.status.type == "file" else None
    rendered = DirectoryEntry(name, entry.status.type, size, None, target, entry.is_directory)
    with suppress(ValueError, OverflowError, OSError):  # A guest can set any time.
        rendered.modified_at = to_datetime(entry.status.modified)
    return rendered


def sanitize_names(names: list[str]) -> list[str]:
    """Convert file names from a directory listing to valid UTF-8, and remove any resulting duplicates.

    Given a duplicate name, `lxc file pull -r` could create a symlink and then write through it on the client's machine.
    """
    return list(dict.fromkeys(os.fsencode(name).decode(errors="replace") for name in names))


def _read(root: Root, path: str, is_limited: bool) -> tuple[Status, list[str] | str | bytes | int]:
    """Return a path's status and content: directory entries, a symlink target, bytes, or a large file's descriptor.

    Files that report no size, such as those in /proc, are read to EOF.

    Args:
        is_limited: The container has a memory limit.
    """
    status = root.status(path)
    if status.type == "directory":
        return status, root.list(path)
    if status.type == "symlink":
        return status, _link_target(root, path)
    descriptor, status = root.open(path)
    # Reading a hole in a ramfs allocates memory permanently, and the daemon would be charged.
    if is_limited and file_system_type(descriptor) == RAMFS:
        os.close(descriptor)
        raise PermissionError(
            errno.EPERM,
            "A file on a ramfs cannot be downloaded through this API, because reading it could exceed limits.memory. "
            "Use lxd-node exec or SFTP",
        )
    if status.size > _CHUNK:
        return status, descriptor
    with open(descriptor, "rb") as file:
        return status, (file.read(status.size) if status.size else _read_unsized(file)) or b""


def _link_target(root: Root, path: str) -> str:
    """Return a symlink's target as it is stored, unless `lxc file pull` would lose its way along the chain.

    That client resolves each relative link of a chain from the directory of the first, so it gets the end of such a
    chain. LXD makes all targets absolute instead, which breaks the links in a tree that is pulled.
    """
    current = PurePosixPath("/", path)
    start = current.parent
    is_misleading = False
    with suppress(OSError):  # A dangling link.
        for _ in range(_MAX_LINKS):
            if root.status(str(current)).type != "symlink":
                return str(current) if is_misleading else root.read_link(path)
            target = root.read_link(str(current))
            is_misleading |= current.parent != start and not target.startswith("/")
            current = current.parent / target
    return root.read_link(path)


def _read_unsized(file: BinaryIO) -> bytes:
    """Read a file that reports no size, refusing files in /proc/sys.

    Sysctl files would show the values of the reader's namespaces, which are the host's. They are recognized, wherever
    they are mounted, by failing this large read with ENOMEM, so do not use smaller reads.

    Raises:
        PermissionError: The file is a sysctl.
    """
    try:
        return file.read(_MAX_UNSIZED_BYTES)
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        message = "Kernel settings (sysctls) can only be read from inside the container. Use lxd-node exec"
        raise PermissionError(errno.EPERM, message) from None


def _open_descriptors(read: tuple[Status, object]) -> list[int]:
    return [read[1]] if isinstance(read[1], int) else []


async def stream_content(
    instance: str, descriptor: int, first: int, size: int, guard: AbstractAsyncContextManager[None]
) -> AsyncIterator[bytes]:
    """Yield exactly `size` bytes of a file, starting at offset `first`, within `guard`, then close the descriptor.

    If the file shrinks, the connection is aborted, because the Content-Length has already been sent.
    """
    try:
        os.lseek(descriptor, first, os.SEEK_SET)
        async with guard:
            while size:
                data = await trio.to_thread.run_sync(
                    os.read, descriptor, min(size, _CHUNK), limiter=thread_limiter(instance)
                )
                if not data:
                    raise NodeError("The file was truncated during the download. Try again")
                size -= len(data)
                yield data
    finally:
        await close(instance, descriptor)


@blueprint.api_route("POST", "/1.0/instances/<name>/files", permission=Permission.FILES)
async def write_file(request: ApiRequest) -> Response:
    """Create or write a file, directory or symlink in an instance.

    The requested owner and mode apply only to a new file or directory, except for those of `uid,gid,mode` that the
    header X-LXD-modify-perm lists. Under /1.0/containers they always apply.
    """
    instance = await find_instance_with_files(request)
    path, attributes = requested_path(request), requested_attributes(request)
    kind, write = request.headers.get("x-lxd-type", "") or "file", request.headers.get("x-lxd-write", "") or "overwrite"
    if write not in ("overwrite", "append"):
        raise Invalid(f"Bad file write mode: {write}")
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    try:
        if remote := _guest_file(request, instance):
            await _write_in_guest(request, remote, kind, write)
        elif kind == "file":
            await _write(request, instance, path, attributes, write == "append")
        elif kind == "directory":
            await _in_root(
                request, instance, lambda root: root.make_directory(path, _effective(request, root, attributes))
            )
        elif kind == "symlink":
            target = (await request.body()).decode()
            await _in_root(request, instance, lambda root: _make_symlink(request, root, target, attributes))
        else:
            raise Invalid(f"Bad file type: {kind}")
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(
            with_remedy("Not Found", f"Directory '{PurePosixPath('/', path).parent}' does not exist in the instance")
        ) from None
    except IsADirectoryError:
        raise NodeError("Path already exists as a directory") from None
    except OSError as error:
        raise NodeError(f"File '{path}' cannot be written: {error.strerror}") from None
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    return empty()


def _guest_file(request: ApiRequest, instance: Expanded) -> GuestFile | None:
    """Return the requested file of a virtual machine, or None for a container."""
    runner = request.services.instances.runner
    return GuestFile(runner, instance, requested_path(request)) if instance.type == VIRTUAL_MACHINE else None


async def _write_in_guest(request: ApiRequest, file: GuestFile, kind: str, mode: str) -> None:
    if kind == "file":
        await file.write(regrouped(request.stream()), requested_attributes(request), _modified(request), mode)
    elif kind == "directory":
        await file.make_directory(requested_attributes(request), _modified(request))
    elif kind == "symlink":
        await file.make_symlink(await request.body())
    else:
        raise Invalid(f"Bad file type: {kind}")


def _effective(request: ApiRequest, root: Root, requested: Attributes, default_mode: int | None = None) -> Attributes:
    """Return the attributes to set on the file or directory that a request writes."""
    modified = _modified(request)
    if request.is_legacy:
        return requested
    if root.exists(requested_path(request)):
        return modified
    return replace(requested, mode=default_mode) if requested.mode is None else requested


def _make_symlink(request: ApiRequest, root: Root, target: str, attributes: Attributes) -> None:
    """Create a symlink, or raise FileExistsError if its path is taken. /1.0/containers ignores that."""
    path = requested_path(request)
    root.make_symlink(path, target, attributes)
    if not request.is_legacy and (root.status(path).type != "symlink" or root.read_link(path) != target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)


async def _write(request: ApiRequest, instance: Expanded, path: str, attributes: Attributes, append: bool) -> None:
    """Stream the request body into a file in the instance. A small body needs only two worker thread calls."""
    pieces = regrouped(request.stream())
    first = await anext(pieces)
    runner = request.services.instances.runner

    def begin(root: Root) -> tuple[int, InstanceHandle | None]:
        """Open the file. Return its descriptor, and the container if the data must be charged to its memory."""
        live = runner.live(instance.id)
        descriptor = root.create(path, _effective(request, root, attributes, _FILE_MODE), append)
        try:
            if has_memory_limit(live) and file_system_type(descriptor) in (TMPFS, RAMFS):
                return descriptor, live
            write_all(descriptor, first)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor, None

    descriptor, charged = await _in_root(request, instance, begin, lambda opened: [opened[0]])
    try:
        if charged:
            async with aclosing(prepend(first, pieces)) as body:
                await write_to_memory(charged, descriptor, body)
            return
        async for piece in pieces:
            await trio.to_thread.run_sync(write_all, descriptor, piece, limiter=thread_limiter(instance.id))
    finally:
        await close(instance.id, descriptor)


async def regrouped(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Regroup chunks into pieces of about 1 MiB. Always yields at least one piece, which may be empty."""
    piece = bytearray()
    async for chunk in chunks:
        piece += chunk
        if len(piece) >= _CHUNK:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def write_all(descriptor: int, data: bytes) -> None:
    """Write to a file within its quota. This call blocks."""
    view = memoryview(data)
    with capabilities.suspended(capabilities.SYS_RESOURCE):
        while view:
            view = view[os.write(descriptor, view) :]


@blueprint.api_route("DELETE", "/1.0/instances/<name>/files", permission=Permission.FILES, extension="file_delete")
async def delete_file(request: ApiRequest) -> Response:
    """Delete a file, symlink or empty directory in an instance."""
    instance = await find_instance_with_files(request)
    path = requested_path(request)
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    try:
        if remote := _guest_file(request, instance):
            await remote.delete()
        else:
            await _in_root(request, instance, lambda root: root.delete(path))
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(with_remedy("Not Found", f"File '{path}' not found")) from None
    check_write_persists(request.node, request.services.instances.runner, request.services.instances.lease, instance)
    return empty()


@blueprint.api_route("GET", "/1.0/instances/<name>/sftp", permission=Permission.SFTP)
async def open_sftp(request: ApiRequest) -> Response:
    """Switch the connection to SFTP, for access to an instance's files. The request needs `Upgrade: sftp`."""
    if not request.wants_sftp:
        raise Invalid("Missing or invalid upgrade header")
    instance = await find_instance_with_files(request)
    manager = request.services.instances
    serve = partial(serve_sftp, request.node, manager.runner, manager.lease, instance.id)
    return Upgrade(audit.logged_session(request, "sftp", serve))


async def _in_root(
    request: ApiRequest,
    instance: Expanded,
    work: Callable[[Root], T],
    descriptors: Callable[[T], list[int]] = lambda _: [],
) -> T:
    """Run `work` on the container's root file system in a worker thread, translating OS errors to API errors.

    Errors for a missing path or a wrong file type are left to the caller.
    """

    def do() -> T:
        with (
            open_root(request.node, request.services.instances.runner, instance.id) as root,
            capabilities.suspended(capabilities.SYS_RESOURCE),
        ):
            return work(root)

    try:
        return await open_files(instance.id, do, descriptors)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        raise
    except OSError as error:
        if error.errno == errno.EROFS and request.services.instances.runner.live(instance.id) is None:
            remedy = "The volumes of a stopped container can only be read. Start the container to change their files"
            raise NodeError(with_remedy(f"File '{requested_path(request)}': {error.strerror}", remedy)) from None
        kind = Forbidden if isinstance(error, PermissionError) else NodeError
        raise kind(f"File '{requested_path(request)}': {error.strerror}") from None
    except DriverError as error:
        raise NodeError(str(error)) from None


def requested_path(request: ApiRequest) -> str:
    """Return the parameter `path`, or raise Invalid."""
    path = request.query.get("path", "")
    if not path:
        raise Invalid(with_remedy("Missing path argument", "Add ?path=PATH to the URL"))
    if "\0" in path:
        raise Invalid("The file path contains a NUL byte")
    return path


def _headers(status: Status) -> dict[str, Any]:
    modified = to_datetime(max(status.modified, 0))
    values = {"uid": str(status.uid), "gid": str(status.gid), "mode": f"{status.mode:04o}", "type": status.type}
    values["modified"] = f"{modified:%Y-%m-%d %H:%M:%S} +0000 UTC"
    return {f"X-{client}-{name}": value for client in ("LXD", "Incus") for name, value in values.items()}


def requested_attributes(request: ApiRequest) -> Attributes:
    """Parse the X-LXD-uid, X-LXD-gid and X-LXD-mode headers, ignoring values that are not numbers.

    The mode is octal only if it has a leading 0.
    """

    def parse(name: str) -> int | None:
        text = request.headers.get(name, "")
        if not text.isdecimal():
            return None
        try:
            return int(text, 8 if name == "x-lxd-mode" and text.startswith("0") else 10)
        except ValueError:
            return None

    return Attributes(parse("x-lxd-uid"), parse("x-lxd-gid"), parse("x-lxd-mode"))


def _modified(request: ApiRequest) -> Attributes:
    """Return the requested attributes that also apply to an existing file (`instances_files_modify_permissions`)."""
    names = request.headers.get("x-lxd-modify-perm", "").replace(",", " ").split()
    if not set(names) <= {"uid", "gid", "mode"}:
        raise Invalid("Invalid X-LXD-modify-perm header: expected a comma-separated list of uid, gid and mode")
    requested = requested_attributes(request)
    return Attributes(**{name: getattr(requested, name) for name in names})
