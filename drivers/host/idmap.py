"""Id maps: which ids of this host stand for a container's (spec/containers.md 14), and mounts that show files with the
owners of one, so that nothing must be shifted on the disk.

Owns the host's ranges, the form of a map and LXD's words for a wrong one, and the probe whether the kernel can do so:
names of file systems do not tell (ext4, btrfs, tmpfs and xfs can, overlay cannot, ZFS by version). Refuses to shift
files."""

import errno
import fcntl
import os
import subprocess
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import detached

SMALLEST_RANGE = 65536
_NS_GET_USERNS = 0xB701


class Entry(msgspec.Struct, frozen=True):
    """One mapped range, under the names that LXD stores: host ids from Hostid on stand for Nsid on."""

    Isuid: bool
    Isgid: bool
    Hostid: int
    Nsid: int
    Maprange: int

    def lxc(self) -> list[str]:
        """The lines of the LXC configuration: `u 0 100000 65536`."""
        kinds = [("u", self.Isuid), ("g", self.Isgid)]
        return [f"{kind} {self.Nsid} {self.Hostid} {self.Maprange}" for kind, on in kinds if on]


IdMap = tuple[Entry, ...]
_MAP = msgspec.json.Decoder(tuple[Entry, ...])
_NO_ACCOUNT = 65535
_MOST = 2 * 340
"""Entries that the kernel takes, for users and for groups."""


@dataclass(frozen=True)
class Range:
    """Host ids from `base` on that containers may use."""

    base: int
    size: int

    def whole(self) -> IdMap:
        """The map of a container that uses all of it."""
        return (Entry(True, False, self.base, 0, self.size), Entry(False, True, self.base, 0, self.size))

    def part(self, base: int, size: int) -> IdMap:
        """The map of an isolated container."""
        return Range(base, size).whole()


def decode(text: str) -> IdMap:
    """A map from its JSON text; "" and "[]" are the empty one (privileged, or nothing shifted). DriverError for what is
    none: it may have come with a container, and a long one would take hours for the owners of many files."""
    try:
        found = _MAP.decode(text) if text else ()
    except (msgspec.DecodeError, RecursionError) as error:
        raise DriverError(f"Invalid id map: {error}") from None
    if len(found) > _MOST:
        raise DriverError(f"Invalid id map: it has {len(found)} entries, and the kernel takes {_MOST} at most")
    return found


def encode(entries: IdMap) -> str:
    """The JSON text that volatile.idmap.next and volatile.last_state.idmap hold."""
    return msgspec.json.encode(entries).decode()


def host_range(subuid: Path = Path("/etc/subuid"), subgid: Path = Path("/etc/subgid")) -> Range | None:
    """The range of root on this host, or None: then only privileged containers can run.

    First entry of at least 65536 ids in each file; without both files the default range. The two must agree, as
    one base serves both kinds: the part that they share is taken."""
    if not subuid.exists() and not subgid.exists():
        return Range(1_000_000, 1_000_000_000)
    uids, gids = _first(subuid), _first(subgid)
    if uids is None or gids is None:
        return None
    base = max(uids.base, gids.base)
    size = min(uids.base + uids.size, gids.base + gids.size) - base
    return Range(base, size) if size >= SMALLEST_RANGE else None


def _first(path: Path) -> Range | None:
    for line in path.read_text().splitlines() if path.exists() else ():
        user, _, rest = line.partition(":")
        base, _, size = rest.partition(":")
        if user in ("root", "0") and base.isdigit() and size.isdigit() and int(size) >= SMALLEST_RANGE:
            return Range(int(base), int(size))
    return None


def to_host(entries: IdMap, uid: int, gid: int) -> tuple[int, int]:
    """The host's ids of a container's user and group. DriverError for ids that the map does not hold."""
    return _shift(entries, uid, "Isuid", True), _shift(entries, gid, "Isgid", True)


def to_container(entries: IdMap, uid: int, gid: int) -> tuple[int, int]:
    """The container's ids of a user and group of the host; 65534 (nobody) for those that are not mapped."""
    return _shift(entries, uid, "Isuid", False), _shift(entries, gid, "Isgid", False)


def unused_ids(entries: IdMap) -> tuple[int, int]:
    """A user and a group of the host that a map holds, and that are no account's: those of the id 65535 inside, which
    is -1 to old programs, or of the highest below it. Root's for the empty map."""

    def highest(kind: str) -> int:
        ends = (one.Nsid + one.Maprange - 1 for one in entries if getattr(one, kind) and one.Nsid <= _NO_ACCOUNT)
        return min(max(ends, default=0), _NO_ACCOUNT)

    return to_host(entries, highest("Isuid"), highest("Isgid"))


def holds(entries: IdMap, uid: int) -> bool:
    """Whether a user of the host is one of a map."""
    return any(entry.Isuid and entry.Hostid <= uid < entry.Hostid + entry.Maprange for entry in entries)


_NOBODY = 65534
_LARGEST = 2**32 - 2
"""The kernel's largest id: one more means "no id", and changes no owner."""
UNCHANGED: IdMap = (Entry(True, True, 0, 0, _LARGEST + 1),)
"""The map of a mount that shows all owners as they are, and counts as one with mapped owners all the same."""


def _shift(entries: IdMap, number: int, kind: str, outward: bool) -> int:
    found = _find(entries, number, kind, outward)
    if found is None and outward:
        raise DriverError(f"id {number} is outside the container's id map")
    return _NOBODY if found is None else found


def _find(entries: IdMap, number: int, kind: str, outward: bool) -> int | None:
    """None also for what is no id: whoever sends a container says by which map its files are shifted."""
    found = None if entries else number
    for entry in entries:
        base, other = (entry.Nsid, entry.Hostid) if outward else (entry.Hostid, entry.Nsid)
        if getattr(entry, kind) and base <= number < base + entry.Maprange:
            found = number - base + other
            break
    return found if found is not None and 0 <= found <= _LARGEST else None


Translate = Callable[[int, int], tuple[int, int]]


def translator(old: IdMap, new: IdMap) -> Translate:
    """What gives the host's user and group by another map. -1, which `chown` leaves as it is, for those that one of the
    maps does not hold: so they are the same again when the first map is back (LXD's way)."""

    def of(kind: str) -> Callable[[int], int]:
        inward, outward = _finder(old, kind, False), _finder(new, kind, True)

        def translate(number: int) -> int:
            found = None if (inside := inward(number)) is None else outward(inside)
            return -1 if found is None else found

        return translate

    user, group = of("Isuid"), of("Isgid")
    return lambda uid, gid: (user(uid), group(gid))


def _finder(entries: IdMap, kind: str, outward: bool) -> Callable[[int], int | None]:
    """`_find` for many ids: it asks one entry only. Another server may send hundreds, and as many ids in each ACL."""
    by_base = {one.Nsid if outward else one.Hostid: one for one in reversed(entries) if getattr(one, kind)}
    bases = sorted(by_base)

    def find(number: int) -> int | None:
        place = bisect_right(bases, number)
        return _find((by_base[bases[place - 1]],) if place else entries[:1], number, kind, outward)

    return find


def is_same(one: IdMap, other: IdMap) -> bool:
    """Whether two maps say the same, in whatever order and entries."""
    return sorted(line for entry in one for line in entry.lxc()) == sorted(
        line for entry in other for line in entry.lxc()
    )


def parse_raw(text: str) -> list[Entry]:
    """The entries of raw.idmap: `both|uid|gid HOST[-END] CONTAINER[-END]` lines. ValueError with LXD's words."""
    entries: list[Entry] = []
    for line in text.splitlines():
        if not line:
            continue
        words = line.split(" ")
        if len(words) != 3:
            raise ValueError(f"invalid raw.idmap line {line}")
        host, inside = _ids(words[1]), _ids(words[2])
        if words[0] not in ("both", "uid", "gid"):
            raise ValueError(f"invalid raw.idmap type {line}")
        if len(host) != len(inside):
            raise ValueError(f"idmap ranges of different sizes {line}")
        both = words[0] == "both"
        entries.append(Entry(both or words[0] == "uid", both or words[0] == "gid", host[0], inside[0], len(host)))
    return entries


def _ids(text: str) -> range:
    first, dash, last = text.partition("-")
    if not first.isdigit() or (dash and not last.isdigit()) or (dash and int(last) < int(first)):
        raise ValueError(f"invalid raw.idmap range {text}")
    return range(int(first), int(last if dash else first) + 1)


def insert(entries: IdMap, extra: Iterable[Entry]) -> IdMap:
    """Puts the entries of raw.idmap into a map, which is cut where they fall. ValueError with LXD's words."""
    for new in extra:
        for old in entries:
            if (
                _same_kind(old, new)
                and old.Hostid < new.Hostid + new.Maprange
                and new.Hostid < old.Hostid + old.Maprange
            ):
                raise ValueError("Host id is in the range of subids")
        cut = [part for old in entries for part in (_around(old, new) if _same_kind(old, new) else [old])]
        entries = tuple(sorted([*cut, new], key=lambda entry: (entry.Nsid, not entry.Isuid)))
    return entries


def _same_kind(one: Entry, other: Entry) -> bool:
    return (one.Isuid and other.Isuid) or (one.Isgid and other.Isgid)


def _around(old: Entry, new: Entry) -> Sequence[Entry]:
    """What is left of `old` when `new` takes its place inside the container, split by kind where they differ."""
    kept: list[Entry] = []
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
    """The map that is in force for a process; the empty one when it has the host's ids."""
    maps = ((True, False, "uid_map"), (False, True, "gid_map"))
    found = tuple(
        Entry(is_uid, is_gid, Hostid=host, Nsid=inside, Maprange=size)
        for is_uid, is_gid, file in maps
        for inside, host, size in (
            map(int, line.split()) for line in Path(f"/proc/{pid}/{file}").read_text().splitlines()
        )
    )
    return () if all(entry.Hostid == entry.Nsid for entry in found) else found


def of_container(init: int) -> IdMap:
    """The map of the container of an init. DriverError when root inside has let that enter another user namespace: the
    map there may be any, also that of a privileged container."""
    found = of_process(init)
    # Looked at only now, as there is no way back.
    if not os.path.samestat(_home(init), Path(f"/proc/{init}/ns/user").stat()):
        raise DriverError("The container's init has left its user namespace: start the container again")
    return found


def has_map(init: int) -> bool:
    """Whether the container of an init has a user namespace of its own, wherever its init is now."""
    return not os.path.samestat(_home(init), Path("/proc/self/ns/user").stat())


def _home(init: int) -> os.stat_result:
    """The user namespace that owns the process namespace of an init, which that cannot leave."""
    with open(f"/proc/{init}/ns/pid", "rb") as processes:
        owner = fcntl.ioctl(processes, _NS_GET_USERNS)
    try:
        return os.fstat(owner)
    finally:
        os.close(owner)


# Mounts with mapped owners.

_known: dict[tuple[int, int], bool] = {}
"""By the number and the id of a file system: the number alone passes to another one when this has gone."""
_REFUSALS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)


def can_map(path: Path) -> bool:
    """Whether an idmapped mount of the file system of `path` works; tried once for each. Blocks for some ms.
    DriverError when it cannot be tried now: root in a container can use up the host's namespaces."""
    which = path.stat().st_dev, os.statvfs(path).f_fsid
    if which not in _known:
        try:
            _known[which] = _try(path)
        except OSError as error:
            words = f"The host has no namespace to try a mount of {path} with mapped owners"
            raise DriverError(f"{words}: {error.strerror}") from None
    return _known[which]


def _try(path: Path) -> bool:
    with _namespace((Entry(True, True, 0, 0, 1),)) as namespace, ExitStack() as opened:
        try:
            opened.callback(os.close, tree := detached.copy(path))
            detached.map_owners(tree, namespace)
        except OSError as error:
            if error.errno in _REFUSALS:
                return False
            raise
    return True


def mount(path: Path, target: Path, entries: IdMap, readonly: bool = False) -> None:
    """Mounts the tree of `path` at the new directory `target`, with the owners that a map makes of them (the empty one:
    as they are): what a container sees of its idmapped root. Nodes open no devices there. DriverError. Blocks for some
    ms."""
    target.mkdir(exist_ok=True)
    try:
        tree = _tree(path, entries, readonly)
        try:
            detached.place(tree, target)
        finally:
            os.close(tree)
    except OSError as error:
        raise DriverError(f"{path} cannot be mounted on {target}: {error.strerror}") from None


def unmount(target: Path) -> None:
    """Takes such a mount away, for who comes from now on; nothing when it is not there."""
    detached.take_away(target)
    with suppress(FileNotFoundError):
        target.rmdir()


def _tree(path: Path, entries: IdMap, readonly: bool = False) -> int:
    """A detached mount of a tree with mapped owners. OSError where the kernel cannot."""
    tree = detached.copy(path)
    try:
        detached.propagate(tree, "private")  # Else its end would take what the host has mounted below.
        detached.ignore_nodes(tree)
        if readonly:
            detached.make_read_only(tree)
        if entries:
            with _namespace(entries) as namespace:
                detached.map_owners(tree, namespace)
    except BaseException:
        os.close(tree)
        raise
    return tree


@contextmanager
def _namespace(entries: IdMap) -> Iterator[int]:
    """A user namespace with a map, held by a process that ends when we close its input."""
    with subprocess.Popen(["unshare", "--user", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin and process.stdout
        process.stdin.write(b"\n")
        process.stdin.flush()
        process.stdout.readline()  # It runs: the namespace is there.
        lines = [line.split(" ", 1) for entry in entries for line in entry.lxc()]
        for kind, file in (("u", "uid_map"), ("g", "gid_map")):
            Path(f"/proc/{process.pid}/{file}").write_text("".join(f"{rest}\n" for own, rest in lines if own == kind))
        namespace = os.open(f"/proc/{process.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        try:
            yield namespace
        finally:
            os.close(namespace)
            process.stdin.close()
