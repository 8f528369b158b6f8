"""Run restic 0.14 or later on one repository.

restic runs in the sandbox, because it reads and writes the files of containers. Commands that only read take no lock,
so they also work on a full or read-only target. Every command has a deadline: newer versions retry for many minutes.
`--ignore-inode` is not used for the files of guests: it misses a change that keeps the size and the modification time.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.restic.access import DIRECTORY, PRIVATE, SSH_LOG, Access

logger = structlog.get_logger(__name__)

Consume = Callable[[bytes], Awaitable[None]]
"""Takes the next block of a command's output."""
Progress = Callable[[int, int], None]
"""Takes the bytes that have been read, and the total that is known so far."""
_PROGRAM = "/program/restic"
_OPEN_TIMEOUT = 60.0
_SILENCE_TIMEOUT = 3600.0
"""Seconds for which a command may show no progress."""
_LONG_TIMEOUT = 7 * 86400.0
"""The same for the commands that show none."""
_RETRY = re.compile(r"retrying after (\d+m\d|[1-9]\d[.\d]*s)")
"""restic's backoff has reached ten seconds, so one request has failed many times in a row."""
_VANISHED_LOCK = re.compile(rb"Load\(<lock/.*(no such file|not exist|not found|404)", re.IGNORECASE)
_LOCK_ATTEMPTS = 20
_LOCK_PAUSE = 0.5
_MAX_ERROR_BYTES = 8192
_FORGET_BATCH = 2000
_INCOMPLETE_STATUS = 3
_ANY_STATUS = range(-64, 256)
_DAMAGED = "the repository is damaged"
_REFUSED = "the server has refused the request. Check the credentials and their permissions"
_UNREACHABLE = "the target is unreachable. Check its server and the network"
_ABSENT = "the location has no repository. Check the location, and that its file system is mounted"
_FULL = "the target is full. Free up space there, or enlarge it"
_PROBABLY_FULL = (
    "the target is probably full: its server responds, but cannot store data. Check its free space and quota"
)
_NO_SPACE = "(no space left on device|disk quota exceeded)"
_CAUSES = {
    "specified bucket does not exist": _ABSENT,
    "wrong password or no key found": "the key does not open the repository. Use the key that it was created with",
    "ciphertext verification|hash does not match|invalid data|pack id does not match|not found in (index|repo)"
    r"|pack \w+: (does not exist|unexpected file size)"
    r"|load\(<data/.*(no such file|not exist|not found|too short|readfull: unexpected eof)": _DAMAGED,
    f"/restore/.*{_NO_SPACE}": (
        "the restored files do not fit into their storage pool or into their volume's size. Make room there"
    ),
    rf"(save\(<|{DIRECTORY}/|sftp: ).*{_NO_SPACE}|insufficient storage": _FULL,
    _NO_SPACE: "no space is left on the target or in the state directory or pool. Free up space",
    "host key verification failed": "the server's host key is not the one in ssh.host_key. Correct that key",
    "x509: ": "the server's certificate is not trusted. Check its name and expiry, or give its issuer with --ca-file",
    r"permission denied \(|unauthorized|forbidden|access ?denied|signature we calculated|access key": _REFUSED,
    "dial tcp|connect to host|resolve hostname|connection (refused|reset|lost|closed)|not responding": _UNREACHABLE,
    # OpenSSH and rclone have no error of their own for a full disk.
    r"save\(<.*(ssh_fx_failure|500 internal server error|putobject: internal error)": _PROBABLY_FULL,
}
"""Explanations of restic's error output, by pattern. The first match decides."""


class RepositoryError(DriverError):
    """restic has failed. The message has no secrets."""


class NoRepository(RepositoryError):
    """The location has no repository."""


class Locked(RepositoryError):
    """The repository has a conflicting lock, perhaps of a process that has died."""


class Refused(RepositoryError):
    """The server has rejected the login, or does not permit a request."""


class Damaged(RepositoryError):
    """Files of the repository are corrupt or missing."""


class Incomplete(RepositoryError):
    """A backup could not read a file, or found that the parent snapshot's data is missing."""


class _LockVanished(Exception):
    """A lock was removed between restic's listing and its reading."""


class Snapshot(msgspec.Struct):
    """A restic snapshot. Tags must not contain commas."""

    id: str
    tags: list[str] = []


class Summary(msgspec.Struct):
    """A line of the output of `restic backup --json`. Sizes are in bytes, before compression."""

    message_type: str = ""
    bytes_done: int = 0
    total_bytes: int = 0
    files_done: int = 0
    total_bytes_processed: int = 0
    data_added: int = 0
    snapshot_id: str = ""


class File(msgspec.Struct):
    """A line of the output of `restic ls --json`. The first line describes the snapshot, and has only its `id`."""

    id: str = ""
    type: str = ""
    name: str = ""
    size: int = 0
    mtime: datetime = datetime.fromtimestamp(0, UTC)


class DirectoryNode(msgspec.Struct):
    """A line of the output of `restic ls --json` for one directory. `mtime` is text, because a guest can set any."""

    path: str = ""
    name: str = ""
    type: str = ""
    size: int | None = None
    mtime: str = ""


class _Change(msgspec.Struct):
    path: str = ""
    modifier: str = ""


class _Lock(msgspec.Struct):
    hostname: str = ""


def program() -> Path:
    """Return the path of restic, or raise DriverError if it is not installed."""
    if (path := shutil.which("restic")) is None:
        raise DriverError("Off-site backups need restic on every member. Run: apt install restic")
    return Path(path).resolve()


def literal(path: str) -> str:
    """Return the restic pattern that matches exactly one absolute path."""
    return re.sub(r"[*?[\]\\]", r"\\\g<0>", path)


@dataclass(frozen=True)
class Repository:
    """A restic repository. Methods raise RepositoryError, or DriverError if a program is missing.

    A tree is a directory or file at the top of a snapshot. `tags` select the newest snapshot that has all of them.

    Attributes:
        cache: Directory on this host for restic's copy of the repository's metadata.
        holder: The host name in the locks that the commands take.
    """

    access: Access
    cache: Path
    holder: str

    async def probe(self) -> str:
        """Open the repository within a short time, and return its ID. Raises NoRepository if there is none."""
        output = await self._output("--no-lock", "cat", "config", timeout=scaled_timeout(_OPEN_TIMEOUT))
        return str(msgspec.json.decode(output)["id"])

    async def create(self) -> None:
        """Create the repository, and its directory if the parent of that exists."""
        if directory := self.access.directory:
            try:
                await trio.Path(directory).mkdir(mode=0o700, exist_ok=True)
            except OSError as error:
                raise RepositoryError(f"cannot create {directory}: {error.strerror}") from None
        await self._run("init", timeout=scaled_timeout(_OPEN_TIMEOUT))

    async def check_writable(self) -> None:
        """Check that files can be added, by taking a lock."""
        await self._run("key", "list", timeout=scaled_timeout(_OPEN_TIMEOUT))

    async def snapshots(self, *, strict: bool = False) -> list[Snapshot]:
        """List all snapshots. Those that cannot be read are left out or, if `strict`, an error."""
        output = await self._output("--no-lock", "snapshots", "--json", strict=strict)
        return await compute(lambda: msgspec.json.decode(output, type=list[Snapshot] | None) or [])

    async def back_up(
        self,
        trees: sandbox.Mounts,
        host: str,
        tags: Sequence[str],
        excluded: Sequence[str],
        progress: Progress,
        *,
        parent: str | None = None,
    ) -> Summary:
        """Save trees that do not change meanwhile. After an error, an incomplete snapshot may remain.

        Args:
            trees: Paths on this host, by their names in the snapshot.
            host: Only the files that have changed since the last snapshot with this host and these trees are read.
            excluded: Absolute paths in the snapshot to leave out.
            parent: Instead, read only the files whose size or modification time differs in the snapshot with this ID,
                or all if it is "".
        """
        reads = {f"/{name}": path for name, path in trees.items()}
        options = [f"--exclude={literal(path)}" for path in excluded]
        if parent is not None:
            options += [f"--parent={parent}", "--ignore-inode"] if parent else ["--force"]
        return await self._back_up(host, tags, [*options, *reads], progress, reads=reads)

    async def back_up_stream(self, source: int, name: str, host: str, tags: Sequence[str]) -> Summary:
        """Save what a descriptor delivers as the file `name`. A stream that ends too early is not an error."""
        return await self._back_up(host, tags, ["--stdin", f"--stdin-filename={name}"], None, stdin=source)

    async def _back_up(
        self,
        host: str,
        tags: Sequence[str],
        arguments: Sequence[str],
        progress: Progress | None,
        reads: sandbox.Mounts | None = None,
        stdin: int | None = None,
    ) -> Summary:
        last = Summary()
        rest = b""
        stalled = trio.CancelScope(deadline=trio.current_time() + _SILENCE_TIMEOUT)

        async def follow(block: bytes) -> None:
            nonlocal last, rest
            *lines, rest = (rest + block).split(b"\n")
            for line in lines:
                with suppress(msgspec.DecodeError, UnicodeDecodeError):
                    current = msgspec.json.decode(line[max(line.find(b"{"), 0) :], type=Summary)
                    if current != last and last.message_type != "summary":
                        last = current
                        stalled.deadline = trio.current_time() + _SILENCE_TIMEOUT
                        if progress and current.message_type == "status":
                            progress(current.bytes_done, current.total_bytes)

        options = ("--json", f"--host={host}", *(f"--tag={tag}" for tag in tags))
        with stalled:
            await self._run(
                "backup", *options, *arguments, consume=follow, reads=reads, stdin=stdin, timeout=_LONG_TIMEOUT
            )
        if last.message_type != "summary" or stalled.cancelled_caught:
            raise RepositoryError("restic has stopped making progress. Check the target's server and the network")
        return last

    async def restore(self, tags: Sequence[str], tree: str, target: Path, path: str = "") -> None:
        """Restore a tree, or only the relative `path` in it, into the existing directory `target`."""
        included = literal(f"/{tree}/{path}".rstrip("/"))
        options = ("--target=/restore", f"--include={included}")
        await self._run_on_newest(tags, "restore", *options, writes={f"/restore/{tree}": target}, timeout=_LONG_TIMEOUT)

    async def stream(self, tags: Sequence[str], path: str, consume: Consume) -> None:
        """Pass the contents of the file at an absolute path in a snapshot to `consume`."""
        await self._run_on_newest(tags, "dump", path, consume=consume)

    async def read(self, tags: Sequence[str], path: str) -> bytes:
        """Return the contents of a small file in a snapshot."""
        output = bytearray()
        await self.stream(tags, path, partial(_append, output))
        return bytes(output)

    async def list_files(self, tags: Sequence[str]) -> tuple[str, list[File]]:
        """Return the ID of a snapshot and its regular files, or "" and none if there is no such snapshot."""
        output = bytearray()
        try:
            await self._run_on_newest(tags, "ls", "--json", consume=partial(_append, output))
        except RepositoryError as error:
            if "no snapshot" not in str(error):  # Only newer versions fail.
                raise
        snapshot, *files = await compute(msgspec.json.Decoder(File).decode_lines, output) or [File()]
        return snapshot.id, [file for file in files if file.type == "file"]

    async def list_directory(
        self, tags: Sequence[str], path: str, limit: int
    ) -> tuple[DirectoryNode | None, list[DirectoryNode], int]:
        """Return the node at an absolute path or None, the first `limit` nodes in it, and the number of all in it."""
        own = None
        nodes: list[DirectoryNode] = []
        total = 0
        rest = b""
        decoder = msgspec.json.Decoder(DirectoryNode)

        async def collect(block: bytes) -> None:
            nonlocal own, total, rest
            lines, _, rest = (rest + block).rpartition(b"\n")
            for node in decoder.decode_lines(lines):
                if node.path == path:
                    own = node
                elif node.path == f"{path}/{node.name}":
                    total += 1
                    if total <= limit:
                        nodes.append(node)

        await self._run_on_newest(tags, "ls", "--json", path, consume=collect)
        return own, nodes, total

    async def modified(self, old: str, new: str) -> set[str]:
        """Compare the snapshots with two IDs, and return the absolute paths that were added, removed or modified."""
        output = await self._output("--no-lock", "diff", "--json", old, new, strict=True)
        changes = await compute(msgspec.json.Decoder(_Change).decode_lines, output)
        return {change.path for change in changes if change.modifier}

    async def _run_on_newest(
        self,
        tags: Sequence[str],
        command: str,
        *arguments: str,
        consume: Consume | None = None,
        writes: sandbox.Mounts | None = None,
        timeout: float = _SILENCE_TIMEOUT,
    ) -> None:
        run = partial(self._run, "--no-lock", command, consume=consume, writes=writes, timeout=timeout)
        try:
            await run(f"--tag={','.join(tags)}", "latest", *arguments)
        except Damaged as error:
            # restic finds no latest snapshot if the file of any other is damaged.
            snapshots = await self.snapshots() if "Error loading snapshot" in str(error) else []
            if not (matching := [snapshot.id for snapshot in snapshots if set(tags) <= set(snapshot.tags)]):
                raise
            await run(matching[-1], *arguments)

    async def forget(self, ids: Sequence[str]) -> None:
        """Try to delete snapshots. Newer versions report success even if the server refuses."""
        for first in range(0, len(ids), _FORGET_BATCH):
            await self._run("forget", *ids[first : first + _FORGET_BATCH])

    async def prune(self) -> None:
        """Delete the data that no snapshot uses."""
        await self._run("prune", timeout=_LONG_TIMEOUT)

    async def verify(self, percent: int) -> None:
        """Check the structure, and read back a random part of the data. Raises Damaged if there are errors."""
        amount = "--read-data" if percent == 100 else f"--read-data-subset={percent}%"
        await self._run("--no-lock", "check", amount, timeout=_LONG_TIMEOUT)

    async def remove_locks(self, is_dead: Callable[[str], bool]) -> None:
        """Remove the locks that restic considers stale, and then the others if all of their holders are dead."""
        await self._run("unlock")
        for id in await self._locks():
            try:
                lock = msgspec.json.decode(await self._output("--no-lock", "cat", "lock", id), type=_Lock)
            except RepositoryError:
                if id in await self._locks():
                    raise
                return  # Its holder is alive, or another member is removing the locks too.
            if not is_dead(lock.hostname):
                return
        await self._run("unlock", "--remove-all")

    async def _locks(self) -> list[str]:
        return (await self._output("--no-lock", "list", "locks")).decode().split()

    async def _output(self, *arguments: str, timeout: float = _SILENCE_TIMEOUT, strict: bool = False) -> bytes:
        output = bytearray()
        await self._run(*arguments, consume=partial(_append, output), timeout=timeout, strict=strict)
        return bytes(output)

    async def _run(self, *arguments: str, **options: Any) -> None:
        """Like `_run_once`, but start again if another command's lock vanishes while restic is taking its own.

        restic would retry reading that file for a minute. It has not touched its input or any data by then.
        """
        for _attempt in range(_LOCK_ATTEMPTS):
            with suppress(_LockVanished):
                return await self._run_once(*arguments, **options)
            logger.info("starting restic again, because a lock has vanished")
            await trio.sleep(_LOCK_PAUSE)
        raise RepositoryError('a file in the repository\'s directory "locks" cannot be read. Delete that file')

    async def _run_once(
        self,
        *arguments: str,
        consume: Consume | None = None,
        reads: sandbox.Mounts | None = None,
        writes: sandbox.Mounts | None = None,
        stdin: int | None = None,
        timeout: float = _SILENCE_TIMEOUT,
        strict: bool = False,
    ) -> None:
        """Run restic, and kill it if it has no output for `timeout` seconds or retries a request in vain.

        Args:
            strict: Also fail if restic has skipped a snapshot that it cannot read.
        """
        is_check = "check" in arguments
        cache = "/tmp" if is_check else "/cache"  # A check fills a cache of its own, which stays if it is killed.
        errors = bytearray()
        scope = trio.CancelScope(deadline=trio.current_time() + timeout)

        async def read_errors(stream: trio.abc.ReceiveStream) -> None:
            async for block in stream:
                errors.extend(block)
                del errors[_MAX_ERROR_BYTES // 2 : -_MAX_ERROR_BYTES // 2]
                if _VANISHED_LOCK.search(block) or any(
                    _is_futile(line, is_check) for line in block.decode(errors="replace").splitlines()
                ):
                    scope.cancel()

        directory = await self._directory()
        status = None
        with scope, self._private_files(errors) as (own_reads, own_writes):
            async with sandbox.running(
                *(_PROGRAM, f"--cache-dir={cache}", *self.access.options(), *arguments),
                name="restic",
                reads={**own_reads, **(reads or {})},
                writes={**own_writes, **directory, **(writes or {})},
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                allowed=_ANY_STATUS,
                network=sandbox.Network(self.holder, self.access.environment() | {"RESTIC_PROGRESS_FPS": "0.5"}),
            ) as process:
                assert process.stdout is not None and process.stderr is not None
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(read_errors, process.stderr)
                        async for block in process.stdout:
                            if consume:
                                await consume(bytes(block))
                            scope.deadline = trio.current_time() + timeout
                except ExceptionGroup as group:
                    raise group.exceptions[0] from None
                status = await process.wait()
        if status != 0 and "--no-lock" not in arguments and _VANISHED_LOCK.search(errors):
            raise _LockVanished
        if status != 0 or (strict and b"Ignoring " in errors):
            raise self._error(errors.decode(errors="replace"), status)

    async def _directory(self) -> dict[str, Path]:
        """Return the mount of a repository in a directory, which may be on a network file system that hangs."""
        if (directory := self.access.directory) is None:
            return {}
        with trio.move_on_after(scaled_timeout(_OPEN_TIMEOUT)):
            try:
                real = await trio.to_thread.run_sync(lambda: directory.resolve(strict=True), abandon_on_cancel=True)
            except OSError as error:
                raise NoRepository(f"cannot open {directory}: {error.strerror}. Is it mounted?") from None
            return {DIRECTORY: real}
        raise RepositoryError(f"{directory} does not respond. Check its file system")

    @contextmanager
    def _private_files(self, errors: bytearray) -> Iterator[tuple[dict[str, Path], dict[str, Path]]]:
        """Yield the read-only and the writable mounts that every command needs. ssh's last error joins `errors`."""
        if self.access.kind == "sftp" and shutil.which("ssh", path=sandbox.PATH) is None:
            raise DriverError("A backup target on SFTP needs ssh on every member. Run: apt install openssh-client")
        self.cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="restic-") as name:
            private = Path(name, "private")
            temporary = Path(name, "tmp")
            private.mkdir()
            temporary.mkdir()
            # ssh needs its user's name and a /dev/null, which a plain file can stand in for.
            for file, text in (self.access.files() | {"passwd": "root:x:0:0::/tmp:/bin/sh\n", "null": ""}).items():
                with open(os.open(private / file, os.O_WRONLY | os.O_CREAT, 0o600), "w") as opened:
                    opened.write(text)
            reads = {_PROGRAM: program(), PRIVATE: private, "/etc/passwd": private / "passwd"}
            log = Path(name, "ssh.log")
            log.touch()
            try:
                yield reads, {"/cache": self.cache, "/tmp": temporary, "/dev/null": private / "null", SSH_LOG: log}
            finally:
                with log.open("rb") as lines:
                    errors.extend(b"\n" + lines.read(_MAX_ERROR_BYTES).strip().rpartition(b"\n")[2])

    def _error(self, output: str, status: int | None) -> RepositoryError:
        """Return the error for a command that has failed, or that was killed if `status` is None."""
        text = self.access.without_secrets(output)
        lines = list(dict.fromkeys(_plain(line) for line in text.splitlines() if _is_informative(line)))
        detail = "; ".join(lines if len(lines) <= 4 else [*lines[:2], *lines[-2:]])[:800]
        cause = _cause(text)
        if "repository is already locked" in text:
            holder = re.search(r"already locked.*", text)
            return Locked(
                f"the repository is {holder and holder[0]}. The lock expires 30 minutes after the program that took "
                "it has ended"
            )
        if cause == _DAMAGED or (not cause and re.search("repository contains errors|LoadIndex returned", text)):
            return Damaged(f'{_DAMAGED} (restic: {detail}). See "A damaged repository" in the manual')
        has_no_config = "Is there a repository at" in text and re.search("not exist|no such file", text)
        if cause == _ABSENT or (has_no_config and not cause):
            return NoRepository(_ABSENT)
        if not cause:
            cause = "the target does not respond. Check its server" if status is None else "restic has failed"
        message = f"{cause} (restic: {detail})" if detail else cause
        if cause == _REFUSED:
            return Refused(message)
        return Incomplete(message) if status == _INCOMPLETE_STATUS else RepositoryError(message)


async def _append(output: bytearray, block: bytes) -> None:
    output.extend(block)


def _cause(output: str) -> str:
    """Return the explanation of restic's error output, or "" if there is none."""
    return next((cause for pattern, cause in _CAUSES.items() if re.search(pattern, output, re.IGNORECASE)), "")


def _is_futile(line: str, is_check: bool) -> bool:
    """Return whether a line of restic's error output announces a retry that is not worth waiting for."""
    if "retrying after" not in line:
        return False
    if (cause := _cause(line)) and cause not in (_UNREACHABLE, _PROBABLY_FULL):  # These two may pass.
        return True
    # A check also retries a file that the target's disk cannot read, and must go on to report it.
    return bool(_RETRY.search(line)) and (cause == _UNREACHABLE or not is_check)


def _is_informative(line: str) -> bool:
    """Return whether a line of restic's error output is neither empty nor part of a stack trace."""
    return bool(line.strip()) and not line.startswith(("\t", "github.com/", "main.", "runtime.", "golang.org/"))


def _plain(line: str) -> str:
    """Return the message in a line of restic's error output, which `--json` wraps."""
    with suppress(msgspec.DecodeError, KeyError, TypeError):
        line = str(msgspec.json.decode(line)["message"])
    return " ".join(re.sub(r", retrying after [^:]*", "", line).split())
