"""UID/GID maps between the host and containers, and ID-mapped mounts that avoid shifting files on disk.

Support for ID-mapped mounts is probed, because the file system type is not conclusive: ext4, btrfs, tmpfs and XFS have
it, overlayfs does not, and ZFS depends on its version.
"""

import errno
import fcntl
import os
import subprocess
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mount_api

MIN_RANGE_SIZE = 65536
_NS_GET_USERNS = 0xB701


class IdMapEntry(msgspec.Struct, frozen=True):
    """One range of an ID map, with LXD's field names. Host IDs from `Hostid` map to container IDs from `Nsid`."""

    Isuid: bool
    Isgid: bool
    Hostid: int
    Nsid: int
    Maprange: int

    def lxc(self) -> list[str]:
        """Return this range as `lxc.idmap` values, such as `u 0 100000 65536`."""
        kinds = [("u", self.Isuid), ("g", self.Isgid)]
        return [f"{kind} {self.Nsid} {self.Hostid} {self.Maprange}" for kind, on in kinds if on]


IdMap = tuple[IdMapEntry, ...]
_MAP = msgspec.json.Decoder(tuple[IdMapEntry, ...])
_UNUSED_ID = 65535
_MAX_ENTRIES = 2 * 340
"""The kernel's limit on ID map entries, for UIDs and GIDs together."""


@dataclass(frozen=True)
class Range:
    """A range of host IDs, starting at `base`, that containers may use."""

    base: int
    size: int

    def full_map(self) -> IdMap:
        """Return an ID map that covers the entire range."""
        return (IdMapEntry(True, False, self.base, 0, self.size), IdMapEntry(False, True, self.base, 0, self.size))

    def isolated_map(self, base: int, size: int) -> IdMap:
        """Return the ID map of an isolated container that uses `size` host IDs from `base`."""
        return Range(base, size).full_map()


def decode(text: str) -> IdMap:
    """Parse an ID map from JSON. "" and "[]" give the empty map (privileged or unshifted).

    Raises:
        DriverError: The map is malformed or too long. It may be untrusted, and shifting files with a huge map would
            take hours.
    """
    try:
        idmap = _MAP.decode(text) if text else ()
    except (msgspec.DecodeError, RecursionError) as error:
        raise DriverError(f"Invalid id map: {error}") from None
    if len(idmap) > _MAX_ENTRIES:
        raise DriverError(f"Invalid id map: it has {len(idmap)} entries, but the kernel allows at most {_MAX_ENTRIES}")
    return idmap


def encode(entries: IdMap) -> str:
    """Serialize an ID map to the JSON stored in `volatile.idmap.next` and `volatile.last_state.idmap`."""
    return msgspec.json.encode(entries).decode()


def host_range(subuid: Path = Path("/etc/subuid"), subgid: Path = Path("/etc/subgid")) -> Range | None:
    """Return root's subordinate ID range, or None if there is none and only privileged containers can run.

    This is the overlap of root's first entries with at least 65536 IDs in /etc/subuid and /etc/subgid, because UIDs and
    GIDs share one base. If neither file exists, a default range is used.
    """
    if not subuid.exists() and not subgid.exists():
        return Range(1_000_000, 1_000_000_000)
    uids, gids = _first(subuid), _first(subgid)
    if uids is None or gids is None:
        return None
    base = max(uids.base, gids.base)
    size = min(uids.base + uids.size, gids.base + gids.size) - base
    return Range(base, size) if size >= MIN_RANGE_SIZE else None


def _first(path: Path) -> Range | None:
    if path.exists():
        for line in path.read_text().splitlines():
            user, _, rest = line.partition(":")
            base, _, size = rest.partition(":")
            if user in ("root", "0") and base.isdigit() and size.isdigit() and int(size) >= MIN_RANGE_SIZE:
                return Range(int(base), int(size))
    return None


def to_host(entries: IdMap, uid: int, gid: int) -> tuple[int, int]:
    """Translate a container UID and GID to host IDs.

    Raises:
        DriverError: An ID is not in the map.
    """
    return _shift(entries, uid, "Isuid", True), _shift(entries, gid, "Isgid", True)


def to_container(entries: IdMap, uid: int, gid: int) -> tuple[int, int]:
    """Translate a host UID and GID to container IDs. Unmapped IDs become 65534 (nobody)."""
    return _shift(entries, uid, "Isuid", False), _shift(entries, gid, "Isgid", False)


def unused_ids(entries: IdMap) -> tuple[int, int]:
    """Return the host UID and GID of a container ID that no user in the container should have.

    That ID is 65535, which is -1 to 16-bit programs, or else the highest mapped ID below it. An empty ID map gives
    root.
    """

    def highest(kind: str) -> int:
        ends = (
            entry.Nsid + entry.Maprange - 1 for entry in entries if getattr(entry, kind) and entry.Nsid <= _UNUSED_ID
        )
        return min(max(ends, default=0), _UNUSED_ID)

    return to_host(entries, highest("Isuid"), highest("Isgid"))


def contains_uid(entries: IdMap, uid: int) -> bool:
    """Return whether an ID map contains a host UID."""
    return any(entry.Isuid and entry.Hostid <= uid < entry.Hostid + entry.Maprange for entry in entries)


_NOBODY = 65534
_MAX_ID = 2**32 - 2
"""The largest valid ID. The next value is -1, which makes chown leave the owner unchanged."""
IDENTITY: IdMap = (IdMapEntry(True, True, 0, 0, _MAX_ID + 1),)
"""Identity map, for a mount that must count as ID-mapped but shows ownership unchanged."""


def _shift(entries: IdMap, number: int, kind: str, outward: bool) -> int:
    mapped = _find(entries, number, kind, outward)
    if mapped is None and outward:
        raise DriverError(f"id {number} is outside the container's id map")
    return _NOBODY if mapped is None else mapped


def _find(entries: IdMap, number: int, kind: str, outward: bool) -> int | None:
    """Translate one UID or GID through an ID map, or return None if it has no valid mapping.

    Args:
        entries: The ID map, which may be untrusted.
        kind: "Isuid" or "Isgid".
        outward: Translate from container to host if true, and from host to container otherwise.
    """
    mapped = None if entries else number
    for entry in entries:
        base, other = (entry.Nsid, entry.Hostid) if outward else (entry.Hostid, entry.Nsid)
        if getattr(entry, kind) and base <= number < base + entry.Maprange:
            mapped = number - base + other
            break
    return mapped if mapped is not None and 0 <= mapped <= _MAX_ID else None


Translate = Callable[[int, int], tuple[int, int]]


def translator(old: IdMap, new: IdMap) -> Translate:
    """Return a function that translates a host UID and GID from the map `old` to the map `new`.

    IDs missing from either map become -1, which chown leaves unchanged. As in LXD, such files are therefore correct
    again when the old map is restored.
    """

    def of(kind: str) -> Callable[[int], int]:
        inward, outward = _finder(old, kind, False), _finder(new, kind, True)

        def translate(number: int) -> int:
            mapped = None if (inside := inward(number)) is None else outward(inside)
            return -1 if mapped is None else mapped

        return translate

    user, group = of("Isuid"), of("Isgid")
    return lambda uid, gid: (user(uid), group(gid))


def _finder(entries: IdMap, kind: str, outward: bool) -> Callable[[int], int | None]:
    """Return a function that translates one UID or GID through an ID map, using binary search.

    The arguments are as for `_find`. Speed matters because an untrusted map and each ACL can have hundreds of entries.
    """
    by_base = {entry.Nsid if outward else entry.Hostid: entry for entry in reversed(entries) if getattr(entry, kind)}
    bases = sorted(by_base)

    def find(number: int) -> int | None:
        position = bisect_right(bases, number)
        return _find((by_base[bases[position - 1]],) if position else entries[:1], number, kind, outward)

    return find


def is_same(idmap: IdMap, other: IdMap) -> bool:
    """Return whether two ID maps are equal, ignoring order and whether UID and GID entries are combined."""
    return sorted(line for entry in idmap for line in entry.lxc()) == sorted(
        line for entry in other for line in entry.lxc()
    )


def between(old: IdMap, new: IdMap) -> IdMap:
    """Return the map of a mount that shows files which are shifted by `old` as if they were shifted by `new`."""
    entries = []
    for source in old or IDENTITY:
        for target in new or IDENTITY:
            first = max(source.Nsid, target.Nsid)
            end = min(source.Nsid + source.Maprange, target.Nsid + target.Maprange)
            if first < end and _same_kind(source, target):
                entry = IdMapEntry(
                    Isuid=source.Isuid and target.Isuid,
                    Isgid=source.Isgid and target.Isgid,
                    Hostid=target.Hostid + first - target.Nsid,
                    Nsid=source.Hostid + first - source.Nsid,
                    Maprange=end - first,
                )
                entries.append(entry)
    return tuple(entries)


def parse_raw(text: str) -> list[IdMapEntry]:
    """Parse `raw.idmap`, whose lines have the form `both|uid|gid HOST[-END] CONTAINER[-END]`.

    Raises:
        ValueError: A line is invalid.
    """
    entries: list[IdMapEntry] = []
    for line in text.splitlines():
        if not line:
            continue
        fields = line.split(" ")
        if len(fields) != 3:
            raise ValueError(f"invalid raw.idmap line {line}")
        host, inside = _ids(fields[1]), _ids(fields[2])
        if fields[0] not in ("both", "uid", "gid"):
            raise ValueError(f"invalid raw.idmap type {line}")
        if len(host) != len(inside):
            raise ValueError(f"idmap ranges of different sizes {line}")
        both = fields[0] == "both"
        entries.append(
            IdMapEntry(both or fields[0] == "uid", both or fields[0] == "gid", host[0], inside[0], len(host))
        )
    return entries


def _ids(text: str) -> range:
    first, dash, last = text.partition("-")
    if not first.isdigit() or (dash and not last.isdigit()) or (dash and int(last) < int(first)):
        raise ValueError(f"invalid raw.idmap range {text}")
    return range(int(first), int(last if dash else first) + 1)


def insert(entries: IdMap, extra: Iterable[IdMapEntry]) -> IdMap:
    """Merge `raw.idmap` entries into an ID map, splitting the ranges that they overlap.

    Raises:
        ValueError: A host ID is already mapped.
    """
    for new in extra:
        for old in entries:
            if (
                _same_kind(old, new)
                and old.Hostid < new.Hostid + new.Maprange
                and new.Hostid < old.Hostid + old.Maprange
            ):
                raise ValueError(
                    "Host id is in the range of subids: raw.idmap cannot map a host ID reserved for containers"
                )
        remainders = [_subtract(old, new) if _same_kind(old, new) else [old] for old in entries]
        cut = [part for remainder in remainders for part in remainder]
        entries = tuple(sorted([*cut, new], key=lambda entry: (entry.Nsid, not entry.Isuid)))
    return entries


def _same_kind(entry: IdMapEntry, other: IdMapEntry) -> bool:
    return (entry.Isuid and other.Isuid) or (entry.Isgid and other.Isgid)


def _subtract(old: IdMapEntry, new: IdMapEntry) -> Sequence[IdMapEntry]:
    """Return what remains of `old` after removing the container IDs of `new`, as separate UID and GID entries."""
    kept: list[IdMapEntry] = []
    for uid, gid in ((True, False), (False, True)):
        if not ((old.Isuid and uid) or (old.Isgid and gid)):
            continue
        part = msgspec.structs.replace(old, Isuid=uid, Isgid=gid)
        if not ((new.Isuid and uid) or (new.Isgid and gid)):
            kept.append(part)
            continue
        start, end = max(new.Nsid, old.Nsid), min(new.Nsid + new.Maprange, old.Nsid + old.Maprange)
        if start >= end:
            kept.append(part)
            continue
        if start > old.Nsid:
            kept.append(msgspec.structs.replace(part, Maprange=start - old.Nsid))
        if end < old.Nsid + old.Maprange:
            skipped = end - old.Nsid
            kept.append(
                msgspec.structs.replace(part, Nsid=end, Hostid=old.Hostid + skipped, Maprange=old.Maprange - skipped)
            )
    return kept


def of_process(pid: int) -> IdMap:
    """Return the ID map of a process, or the empty map if it uses the host's IDs."""
    maps = ((True, False, "uid_map"), (False, True, "gid_map"))
    idmap = tuple(
        IdMapEntry(is_uid, is_gid, Hostid=host, Nsid=inside, Maprange=size)
        for is_uid, is_gid, file in maps
        for inside, host, size in (
            map(int, line.split()) for line in Path(f"/proc/{pid}/{file}").read_text().splitlines()
        )
    )
    return () if all(entry.Hostid == entry.Nsid for entry in idmap) else idmap


def of_container(init: int) -> IdMap:
    """Return the ID map of the container whose init process has the PID `init`.

    Raises:
        DriverError: Init has entered another user namespace, whose map could be anything, even that of a privileged
            container.
    """
    idmap = of_process(init)
    # Check after reading the map: a process cannot return to a parent user namespace.
    if not os.path.samestat(_owning_userns(init), Path(f"/proc/{init}/ns/user").stat()):
        raise DriverError("The container's init process has left its user namespace. Restart the container")
    return idmap


def has_map(init: int) -> bool:
    """Return whether a container has its own user namespace, even if its init has since entered another one."""
    return not os.path.samestat(_owning_userns(init), Path("/proc/self/ns/user").stat())


def _owning_userns(init: int) -> os.stat_result:
    """Return the stat result of the user namespace that owns init's PID namespace, which init cannot leave."""
    with open(f"/proc/{init}/ns/pid", "rb") as processes:
        owner = fcntl.ioctl(processes, _NS_GET_USERNS)
    try:
        return os.fstat(owner)
    finally:
        os.close(owner)


# ID-mapped mounts.

_probe_cache: dict[tuple[int, int], bool] = {}
"""Probe results by device number and file system ID. The device number alone can be reused."""
_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)


def supports_idmapped_mount(path: Path) -> bool:
    """Return whether the file system of `path` supports ID-mapped mounts. Cached; the first call blocks briefly.

    Raises:
        DriverError: The probe could not run, for example because a container exhausted the host's namespaces.
    """
    filesystem_id = path.stat().st_dev, os.statvfs(path).f_fsid
    if filesystem_id not in _probe_cache:
        try:
            _probe_cache[filesystem_id] = _probe(path)
        except OSError as error:
            message = f"Failed to create a user namespace to test ID-mapped mounts of {path}"
            raise DriverError(f"{message}: {error.strerror}") from None
    return _probe_cache[filesystem_id]


def _probe(path: Path) -> bool:
    with user_namespace((IdMapEntry(True, True, 0, 0, 1),)) as namespace, ExitStack() as opened:
        try:
            opened.callback(os.close, tree := mount_api.open_tree(path))
            mount_api.set_idmap(tree, namespace)
        except OSError as error:
            if error.errno in _UNSUPPORTED_ERRNOS:
                return False
            raise
    return True


def mount(path: Path, target: Path, entries: IdMap, readonly: bool = False, *, dev: bool = False) -> None:
    """Create the directory `target` and mount `path` there, ID-mapped, and `nodev` unless `dev` is set. Blocks briefly.

    This shows ownership as a container sees it in its ID-mapped root. The empty map leaves ownership unchanged.

    Raises:
        DriverError: The mount failed.
    """
    if not target.is_file():  # The caller creates the mount point of a file.
        target.mkdir(exist_ok=True)
    try:
        tree = _tree(path, entries, readonly, dev)
        try:
            mount_api.move_mount(tree, target)
        finally:
            os.close(tree)
    except OSError as error:
        raise DriverError(f"Failed to mount {path} on {target}: {error.strerror}") from None


def unmount(target: Path) -> None:
    """Lazily unmount an ID-mapped mount and remove its mount point, if it exists."""
    mount_api.unmount_all(target)
    with suppress(FileNotFoundError):
        target.rmdir()


def _tree(path: Path, entries: IdMap, readonly: bool = False, dev: bool = False) -> int:
    """Return a detached ID-mapped mount of a path, or raise `OSError` if the kernel does not support it."""
    tree = mount_api.open_tree(path)
    try:
        mount_api.set_propagation(tree, "private")  # Otherwise unmounting it would propagate to the host's submounts.
        if not dev:
            mount_api.set_nodev(tree)
        if readonly:
            mount_api.set_read_only(tree)
        if entries:
            map_mount(tree, entries)
    except BaseException:
        os.close(tree)
        raise
    return tree


@contextmanager
def user_namespace(entries: IdMap) -> Iterator[int]:
    """Yield a descriptor of a new user namespace with the given ID map."""
    namespace = _create_user_namespace(entries)
    yield namespace.descriptor


def map_mount(tree: int, entries: IdMap, *, recursive: bool = False) -> None:
    """Apply an ID map to a detached mount, or raise `OSError` if the kernel does not support that."""
    namespace = _user_namespace_for_mounts(entries)
    mount_api.set_idmap(tree, namespace.descriptor, recursive=recursive)


@dataclass(frozen=True)
class _Namespace:
    """An open namespace, which is closed with its last reference."""

    descriptor: int

    def __del__(self) -> None:
        os.close(self.descriptor)


@lru_cache(maxsize=1)
def _user_namespace_for_mounts(entries: IdMap) -> _Namespace:
    """Return a user namespace that no process may enter. The last one is reused, since most containers share a map."""
    return _create_user_namespace(entries)


def _create_user_namespace(entries: IdMap) -> _Namespace:
    with subprocess.Popen(["unshare", "--user", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin and process.stdout
        process.stdin.write(b"\n")
        process.stdin.flush()
        process.stdout.readline()  # Once cat echoes, the namespace exists.
        lines = [line.split(" ", 1) for entry in entries for line in entry.lxc()]
        for kind, file in (("u", "uid_map"), ("g", "gid_map")):
            Path(f"/proc/{process.pid}/{file}").write_text("".join(f"{rest}\n" for own, rest in lines if own == kind))
        return _Namespace(os.open(f"/proc/{process.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC))
