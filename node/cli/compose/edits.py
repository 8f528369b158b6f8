"""Decide which local edits are applied to the copy of a writable bind mount. The functions are pure.

A copy is a volume that was filled from local files. Its record lists the files as they were last copied. For each file,
three states are compared: the local state, the state in the volume, and the state in the record. If the local file
still matches the record, the file in the volume is never touched, however much it differs. Paths are relative to the
top of the copy, whose own path is "".

The local files can be misleading. A fresh checkout lacks the data that Git ignores, and has other owners and another
umask. So a deletion, or a change of an owner or a mode, counts only in the checkout that last had the file.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

_ATTRIBUTES = ("uid", "gid", "mode")
Choice = Literal["keep", "overwrite"]
"""Whether the local files or the copy in the volume take precedence for a path.

With `overwrite`, the path in the copy becomes equal to the local path, whoever has changed it.
"""


class FileState(NamedTuple):
    """What is known about one file, either locally or in a volume, for finding out whether it has changed.

    Attributes:
        kind: `file`, `directory`, `symlink`, or in a volume also `special`.
        content: The SHA-256 of a regular file, or the target of a symlink.
        stamp: A value that changes whenever the file does.
        origin: Identifies the checkout that has a local file.
        names: The entries of a directory in the volume, if they were requested.
    """

    kind: str
    content: str = ""
    size: int = 0
    uid: int = 0
    gid: int = 0
    mode: int = 0o755
    stamp: str = ""
    origin: str = ""
    names: tuple[str, ...] = ()


CREATED_DIRECTORY = FileState("directory")
"""The state given to the empty directory that is created when the source of a bind mount does not exist."""
Observe = Callable[[str, int, bool], FileState | None]
"""A function that returns the state of a file in the volume.

Its arguments are the path, the largest size for which the content is needed, and whether to list a directory's entries.
"""


class Edit(NamedTuple):
    """A change of one path in the volume, from `present` to `wanted`. None stands for no file."""

    path: str
    present: FileState | None
    wanted: FileState | None

    @property
    def keeps_content(self) -> bool:
        """Whether the edit changes only the file's owner or mode, and not its content."""
        return self.present is not None and _is_same(self.present, self.wanted)


@dataclass(frozen=True)
class Comparison:
    """The result of comparing local files with their copy in a volume.

    Attributes:
        edits: The changes to make in the volume, in an order in which they can be applied.
        conflicts: The paths that have changed both locally and in the volume. If there are any, no edit may be applied.
        withheld: The paths that are missing locally, but may not have been deleted on purpose.
        record: The record of copied files as it will be once the edits have been applied.
    """

    edits: list[Edit] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    withheld: list[str] = field(default_factory=list)
    record: dict[str, FileState] = field(default_factory=dict)


def encode(record: Mapping[str, FileState]) -> bytes:
    """Serialize the record of copied files, to be stored in the copy's volume."""
    return json.dumps({path: entry[:-1] for path, entry in record.items()}, separators=(",", ":")).encode()


def decode(data: bytes) -> dict[str, FileState]:
    """Parse a volume's list of the files that were copied into it.

    A damaged list counts as empty, so that every difference between the local files and the volume is a conflict.
    """
    try:
        return {path: FileState(*fields) for path, fields in json.loads(data).items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def join(parent: str, name: str) -> str:
    """Join two relative paths, of which either may be ""."""
    return f"{parent}/{name}" if parent and name else parent or name


def is_within(path: str, parent: str) -> bool:
    """Return whether a relative path is `parent` or lies below it."""
    return not parent or path == parent or path.startswith(f"{parent}/")


def compare(
    record: Mapping[str, FileState],
    local: Mapping[str, FileState],
    origin: str,
    observe: Observe,
    choices: Mapping[str, Choice],
) -> Comparison:
    """Compare the local files with a copy. Only files that have changed locally are observed in the volume.

    Args:
        origin: Identifies the checkout that has the local files.
        choices: What the user has decided for the local edits at and below some paths.
    """
    return _Merge(record, local, origin, observe, choices).result()


def _parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, from the top down."""
    names = path.split("/") if path else []
    return ("/".join(names[:count]) for count in range(len(names)))


def _is_same(first: FileState | None, second: FileState | None) -> bool:
    return first is not None and second is not None and first[:3] == second[:3]


def _is_directory(entry: FileState | None) -> bool:
    return entry is not None and entry.kind == "directory"


def _changed_attributes(base: FileState, new: FileState) -> dict[str, int]:
    """Return the fields of the owner and the mode that the user has changed, with their new values."""
    if new.kind != base.kind or new.kind == "symlink":
        return {}
    if base.origin not in ("", new.origin):  # Git keeps only whether a file is executable.
        return {"mode": new.mode} if (base.mode ^ new.mode) & 0o100 else {}
    return {name: getattr(new, name) for name in _ATTRIBUTES if getattr(new, name) != getattr(base, name)}


class _Merge:
    """Collects the result of one comparison."""

    def __init__(
        self,
        record: Mapping[str, FileState],
        local: Mapping[str, FileState],
        origin: str,
        observe: Observe,
        choices: Mapping[str, Choice],
    ) -> None:
        self._record = record
        self._local = local
        self._origin = origin
        self._observe = observe
        self._choices = choices
        self._observed: dict[str, FileState | None] = {}
        self._deletions: dict[str, Edit] = {}
        self._writes: dict[str, Edit] = {}
        self._conflicts: set[str] = set()
        self._withheld: set[str] = set()
        self._filled: set[str] | None = None

    def result(self) -> Comparison:
        record = dict(self._local)
        for path, base in self._record.items():
            if path not in self._local and not self._delete(path, base):
                record[path] = base
        for path, new in self._local.items():
            known = self._record.get(path)
            is_edited = known is None or not _is_same(known, new) or _changed_attributes(known, new)
            choice = self._choice(path)
            if choice == "overwrite" or (is_edited and choice is None):
                self._write(path, known, new)
            if choice == "overwrite" and _is_directory(new):
                self._remove_additions(path)
        deletions = [self._deletions[path] for path in sorted(self._deletions, reverse=True)]
        writes = [self._writes[path] for path in sorted(self._writes)]
        return Comparison(deletions + writes, sorted(self._conflicts), sorted(self._withheld), record)

    def _choice(self, path: str) -> Choice | None:
        parents = [parent for parent in self._choices if is_within(path, parent)]
        return self._choices[max(parents, key=len)] if parents else None

    def _present(self, path: str) -> FileState | None:
        """Return what the volume has at a path. Nothing is below a symlink."""
        if path not in self._observed:
            states = [state for state in (self._record.get(path), self._local.get(path)) if state]
            is_leaving = _is_directory(self._record.get(path)) and not _is_directory(self._local.get(path))
            is_reachable = not path or _is_directory(self._present(path.rpartition("/")[0]))
            size = max((state.size for state in states), default=0)
            self._observed[path] = self._observe(path, size, is_leaving) if is_reachable else None
        return self._observed[path]

    def _emptied(self, path: str) -> str:
        """Return the highest directory above a deleted path that has no local files left, or else the path.

        The deletion of such a directory is applied as a whole or not at all, because half of a database is worthless.
        Hidden files, such as .gitkeep, do not count.
        """
        if self._filled is None:
            files = (name for name, entry in self._local.items() if entry.kind != "directory")
            visible = (name for name in files if not name.rpartition("/")[2].startswith("."))
            self._filled = {parent for name in visible for parent in (*_parents(name), name)}
        return next((parent for parent in _parents(path) if parent not in self._filled), path)

    def _has_additions(self, path: str, present: FileState) -> bool:
        """Return whether a directory of the volume has entries that this checkout has never had."""
        known = (self._record.get(join(path, name)) for name in present.names)
        return any(entry is None or entry.origin != self._origin for entry in known)

    def _delete(self, path: str, base: FileState) -> bool:
        """Handle a path that is missing locally. Return whether it leaves the record."""
        choice = self._choice(path)
        if choice == "keep":
            return True
        if choice is None and (base.origin != self._origin or not self._emptied(path)):
            if base != CREATED_DIRECTORY:
                self._withheld.add(path)
            return False
        present = self._present(path)
        if present is None:
            return True
        if not (choice or (_is_same(present, base) and not self._has_additions(path, present))):
            self._conflicts.add(self._emptied(path))
            return True
        self._remove(path, present)
        if not path:  # The services still need something to mount.
            self._deletions.pop(path, None)
        return True

    def _remove(self, path: str, present: FileState) -> bool:
        """Delete a path with everything below it. Return False if a part of it is to be kept."""
        if path in self._deletions:
            return True
        listing = self._observe(path, 0, True) if _is_directory(present) else None
        is_empty = True
        names = listing.names if listing else ()
        for child in (join(path, name) for name in names):
            if found := self._present(child):
                is_empty &= self._choice(child) != "keep" and self._remove(child, found)
        if is_empty:
            self._deletions[path] = Edit(path, present, None)
        return is_empty

    def _remove_additions(self, path: str) -> None:
        """Delete what only the volume has in a directory. Half of an old database would corrupt the new one."""
        listing = self._observe(path, 0, True) if _is_directory(self._present(path)) else None
        names = listing.names if listing else ()
        for child in (join(path, name) for name in names):
            if child not in self._local and self._choice(child) == "overwrite" and (found := self._present(child)):
                self._remove(child, found)

    def _write(self, path: str, base: FileState | None, new: FileState) -> None:
        """Handle a path that was added or changed locally, or is to be overwritten."""
        present = self._present(path)
        is_forced = self._choice(path) == "overwrite"
        attributes = _changed_attributes(base, new) if base else {}
        if base and present and base.kind == new.kind == present.kind:
            # Entry points often change the owner of their files. That does not stand in the way of a new content.
            is_contested = any(getattr(present, key) not in (getattr(base, key), attributes[key]) for key in attributes)
            if is_contested and base == CREATED_DIRECTORY and not is_forced:
                return
            uid, gid, mode = (attributes.get(key, getattr(present, key)) for key in _ATTRIBUTES)
            wanted = new._replace(uid=uid, gid=gid, mode=mode)
            is_untouched = not is_contested and (_is_same(present, base) or _is_same(present, new))
        elif _is_same(present, new):
            return
        elif present is None:
            wanted = new
            is_untouched = base is None or base.kind != new.kind
        else:
            wanted = new
            is_untouched = _is_same(present, base) and not self._keeps_files(path, present)
        if present and present[:6] == wanted[:6]:
            return
        if not (is_untouched or is_forced):
            self._conflicts.add(path)
        elif self._prepare_parents(path, is_forced):
            self._put(path, present, wanted)

    def _keeps_files(self, path: str, present: FileState) -> bool:
        return any(join(path, name) not in self._deletions for name in present.names)

    def _prepare_parents(self, path: str, is_forced: bool) -> bool:
        """Create the directories above a path that a service has removed. Return False if a file is in the way."""
        for parent in _parents(path):
            present = self._present(parent)
            if parent in self._writes or _is_directory(present):
                continue
            if present and not is_forced:
                self._conflicts.add(parent)
                return False
            self._put(parent, present, self._local[parent])
        return True

    def _put(self, path: str, present: FileState | None, wanted: FileState) -> None:
        if present and _is_directory(present) != _is_directory(wanted):
            self._remove(path, present)
            present = None
        self._writes[path] = Edit(path, present, wanted)
