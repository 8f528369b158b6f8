"""Create the volumes that are copies of local files, and apply later local edits to those copies.

A bind mount of a Compose file is normally replaced by a volume with a copy of the local files, so that the stack can
move to another member. If services may write to the copy, the copy has a record: a list of the local files as they
were last copied. The record is a file in the volume, outside of the part that services mount. After a restore or a
failover, the record is therefore as old as the data, which would not be true of a configuration key of the volume.

The record is written last. After an interruption, the next comparison finds that some edits have arrived already, and
applies the remaining edits.
"""

import hashlib
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path, PurePosixPath

from lxdnode.drivers.config import format_size
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import edits, local_files, paths, plan
from lxdnode.node.cli.compose.edits import Choice, Comparison, Edit, FileState
from lxdnode.node.cli.compose.local_files import FILES, RECORD, Content
from lxdnode.node.cli.compose.model import ProjectObjects, Refused, Stack, Volume
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.cli.output import progress

_MAX_NAMED = 10
"""The paths that a message names before it only counts the others."""


@contextmanager
def _counting(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show the progress of an upload during the block. Yield a function that adds some bytes."""
    sent = 0
    shown = -1
    with progress(title) as show:

        def count(size: int) -> None:
            nonlocal sent, shown
            sent += size
            percent = min(100, 100 * sent // max(total, 1))
            if percent != shown:
                shown = percent
                show(f"{percent}% of {format_size(total)}" + (", storing the files" if percent == 100 else ""))

        yield count


def create(project: Project, url: str, volume: Volume, content: Content) -> None:
    """Create a volume and fill it with a copy of local files. The files are streamed, so they can have any size."""
    title = f"Copying {content.path}" if content.path else f"Creating {volume.name}"
    with _counting(title, local_files.size(content)) as count:
        project.client.request("POST", url, local_files.pack(content, volume.name, volume.config, count))


class _VolumeFiles:
    """The files of a writable copy in its volume. Methods raise ApiError."""

    def __init__(self, project: Project, volume: Volume) -> None:
        self._client = project.client
        self._url = partial(project.url, "storage-pools", volume.pool, "volumes", "custom", volume.name)

    def read_record(self) -> bytes:
        try:
            return self._client.fetch(self._url("files", path=RECORD))
        except ApiError as error:
            if error.code != 404:
                raise
            return b""

    def write_record(self, record: Mapping[str, FileState]) -> None:
        self._client.request("POST", self._url("files", path=RECORD), edits.encode(record), {"X-LXD-mode": "0600"})

    def observe(self, path: str, size: int, with_names: bool) -> FileState | None:
        query = {"path": edits.join(FILES, path), "hash-limit": str(size), "names": "true" if with_names else ""}
        try:
            found = self._client.request("GET", self._url("file-status", **query))
        except ApiError as error:
            if error.code != 404:
                raise
            return None
        content = found["sha256"] or found["target"]
        size = found["size"] if found["type"] == "file" else 0
        attributes = (found["uid"], found["gid"], found["mode"])
        return FileState(found["type"], content, size, *attributes, found["version"], "", tuple(found["names"]))

    def apply(self, edit: Edit, body: bytes | Iterator[bytes], *, is_mounted: bool) -> None:
        """Make an edit, unless a service has changed the file since it was observed."""
        url = self._url("files", path=edits.join(FILES, edit.path))
        headers = {"If-Match": edit.present.stamp if edit.present else "none"}
        if edit.present and edit.present.kind == "directory":  # The edits within it change its version.
            headers = {}
        if edit.wanted is None:
            self._client.request("DELETE", url, None, headers)
            return
        headers["X-LXD-write"] = "attributes" if edit.keeps_content else "overwrite" if is_mounted else "replace"
        headers |= {"X-LXD-type": edit.wanted.kind, "X-LXD-mode": f"0{edit.wanted.mode:o}"}
        headers |= {"X-LXD-uid": str(edit.wanted.uid), "X-LXD-gid": str(edit.wanted.gid)}
        self._client.request("POST", url, body, headers)


def _running_writer(volume: str, overwritten: Mapping[str, str], site: ProjectObjects) -> str:
    """Return a problem if a service may write to one of the `Volume.overwritten` directories, or else ""."""
    for path, label in overwritten.items():
        for name, instance in sorted(site.instances.items()):
            mounted = plan.mounted_paths(volume, instance["devices"])
            overlaps = any(edits.is_within(path, other) or edits.is_within(other, path) for other in mounted)
            is_restarting = (instance.get("failure") or {}).get("is_restarting")
            if overlaps and (instance["status"] != "Stopped" or is_restarting):
                return (
                    f"--overwrite-copy: {name} is running, and could write its old data back into {label}. "
                    'Run "lxd-node compose stop" first'
                )
    return ""


def check_still_stopped(project: Project, volume: Volume) -> None:
    """Raise ApiError if a service has started since the plan, and mounts a directory that is to be overwritten."""
    if volume.overwritten and (problem := _running_writer(volume.name, volume.overwritten, project.observe())):
        raise ApiError(problem)


def apply(project: Project, volume: Volume, mounted: Collection[str]) -> None:
    """Apply the local edits to the writable copy in `volume`, and then record which files were copied.

    Args:
        mounted: The paths in the copy that instances mount. A mounted file must keep its inode.
    """
    assert volume.content is not None and volume.comparison is not None
    files = _VolumeFiles(project, volume)
    changes = volume.comparison.edits
    total = sum(edit.wanted.size for edit in changes if edit.wanted and not edit.keeps_content)
    with _counting(f"Copying the edits of {volume.content.path}", total) as count:
        for edit in changes:
            body: bytes | Iterator[bytes] = b""
            if edit.wanted and edit.wanted.kind == "symlink":
                body = os.fsencode(edit.wanted.content)
            elif edit.wanted and edit.wanted.kind == "file" and not edit.keeps_content:
                body = _verified(str(PurePosixPath(volume.content.path, edit.path)), edit.wanted, count)
            files.apply(edit, body, is_mounted=edit.path in mounted)
    files.write_record(volume.comparison.record)
    changes.clear()  # An overwrite may leave the record as it was, so the next plan could not tell that it is done.


def _verified(path: str, entry: FileState, count: Callable[[int], None]) -> Iterator[bytes]:
    """Yield a local file. Break off the upload if the file is no longer the one that the record will describe."""
    digest = hashlib.sha256()
    for part in local_files.read(path, entry.size, digest.update):
        count(len(part))
        yield part
    if digest.hexdigest() != entry.content:
        raise OSError(f"{path} has changed while it was being copied. Repeat the command")


class Copies:
    """Finds the local edits that the volumes of a stack's writable bind mounts have not received yet.

    Args:
        directory: The real path of the project's directory.
        choices: The paths from --keep-copy and --overwrite-copy, each with the user's choice for the files below it.

    Attributes:
        notes: Messages for the user about edits that are not applied.
    """

    def __init__(self, project: Project, directory: str, choices: Mapping[str, Choice]) -> None:
        self._project = project
        self._directory = directory
        self._choices = choices
        self._compared: dict[str, tuple[bytes, Comparison]] | None = None
        """By volume, the stored record and the result of the comparison, if that changes anything."""
        self.notes: list[str] = []

    def compared(self, stack: Stack, site: ProjectObjects) -> Stack:
        """Return `stack` with the local edits that each of its volumes still lacks, in `Volume.comparison`.

        Raises:
            Refused: A file has changed both locally and in the volume, or the files for a new copy cannot be read.
        """
        if self._compared is None:
            self._compared = self._compare_all(stack, site)
        else:
            self._compared = {
                name: (stored, comparison)
                for name, (stored, comparison) in self._compared.items()
                if _VolumeFiles(self._project, stack.volumes[name]).read_record() == stored
            }
        volumes = dict(stack.volumes)
        for name, (_stored, comparison) in self._compared.items():
            overwritten = self._overwritten(volumes[name].content)
            volumes[name] = replace(volumes[name], comparison=comparison, overwritten=overwritten)
        return replace(stack, volumes=volumes)

    def save_records(self, stack: Stack) -> None:
        """Update each volume's list of copied files, if that list is out of date although no file needs an edit.

        The next `up` then need not read the same local files again.
        """
        for volume in stack.volumes.values():
            if volume.comparison and not volume.comparison.edits:
                _VolumeFiles(self._project, volume).write_record(volume.comparison.record)

    def _compare_all(self, stack: Stack, site: ProjectObjects) -> dict[str, tuple[bytes, Comparison]]:
        found = {}
        problems = []
        contents = {name: volume.content for name, volume in stack.volumes.items() if volume.content}
        for name, content in contents.items():
            if name not in site.volumes:
                try:
                    local_files.size(content)
                except OSError as error:
                    problems.append(
                        f"Cannot copy {content.path}: {error}. Run this command as a user who can read those files"
                    )
            elif content.origin and stack.owner.owns(site.volumes[name]):
                files = _VolumeFiles(self._project, stack.volumes[name])
                stored = files.read_record()
                record = edits.decode(stored)
                if writers := _running_writer(name, self._overwritten(content), site):
                    problems.append(writers)
                    continue
                comparison = self._compare(files, content, record)
                problems += self._conflicts(content, comparison)
                if comparison.edits or comparison.record != record:
                    found[name] = (stored, comparison)
        for path, choice in self._choices.items():
            if not any(content.origin and paths.is_below(path, content.path) for content in contents.values()):
                problems.append(
                    f"--{choice}-copy: {path} is not in a writable copy. "
                    "Name a local path that a service mounts with write access"
                )
        if problems:
            raise Refused(problems)
        return found

    def _overwritten(self, content: Content | None) -> dict[str, str]:
        """Return the directories of a copy that are to be overwritten, in the form of `Volume.overwritten`."""
        assert content is not None
        return {
            path: self._label(content, path)
            for path, choice in self._choices_in(content).items()
            if choice == "overwrite" and not Path(content.path, path).is_file()
        }

    def _choices_in(self, content: Content) -> dict[str, Choice]:
        """Return the user's choices for a copy, by relative path. Only its mounted parts are overwritten."""
        given = {
            "" if path == content.path else paths.relative(path, content.path): choice
            for path, choice in self._choices.items()
            if paths.is_below(path, content.path)
        }
        parts = content.mounted
        inherited = {part: given[path] for path in sorted(given) for part in parts if edits.is_within(part, path)}
        return inherited | {
            path: choice
            for path, choice in given.items()
            if choice == "keep" or any(edits.is_within(path, part) for part in parts)
        }

    def _compare(self, files: _VolumeFiles, content: Content, record: dict[str, FileState]) -> Comparison:
        try:
            with progress(f"Looking for edits in {content.path}"):
                local = local_files.scan(content, record)
        except OSError as error:  # A database that has run under Docker leaves such a directory behind.
            self.notes.append(
                f"edits in {self._label(content, '')} are not applied, because that path cannot be read: {error}"
            )
            return Comparison(record=record)
        invalid = {path for path in local.keys() | record.keys() if not _is_valid(path)}
        if edited := sorted(path for path in invalid if local.get(path, ())[:3] != record.get(path, ())[:3]):
            self.notes.append(
                f"edits of {self._listed(content, edited)} are not applied, because the names are not UTF-8. "
                "Rename the files"
            )
        ignored = invalid | {
            path for parent in content.excluded for path in record if path != parent and edits.is_within(path, parent)
        }
        ignored |= {path for path in record if not content.covers(path)}
        choices = self._choices_in(content)
        if "overwrite" in choices.values():  # The local files do not say what these directories should have.
            choices |= dict.fromkeys(content.excluded, "keep")
        before, after = ({path: side[path] for path in side if path not in ignored} for side in (record, local))
        comparison = edits.compare(before, after, content.origin, files.observe, choices)
        if comparison.withheld:
            common = self._common(content, comparison.withheld)
            can_delete = comparison.withheld != [""]  # The services need something to mount.
            self.notes.append(
                "these local files are missing, but were not deleted from the copy that the services use: "
                f"{self._listed(content, comparison.withheld)}. "
                + ('To delete such a path from the copy, run "up --overwrite-copy PATH". ' if can_delete else "")
                + f'To keep the files and hide this note, run "up --keep-copy {quote_word(common)}"'
            )
        return replace(comparison, record=comparison.record | {path: record[path] for path in ignored & record.keys()})

    def _conflicts(self, content: Content, comparison: Comparison) -> list[str]:
        if not comparison.conflicts:
            return []
        common = self._common(content, comparison.conflicts)
        return [
            f"These files were changed both locally and by a service: {self._listed(content, comparison.conflicts)}. "
            f'Run "up --keep-copy {quote_word(common)}" to keep what the service has written and ignore your edits. '
            'Or run "up --overwrite-copy PATH" for each path where your local version should win. For a directory, '
            "--overwrite-copy also deletes the files that the service has added. For a database, name its directory"
        ]

    def _label(self, content: Content, path: str) -> str:
        return paths.label(str(PurePosixPath(content.path, path)), self._directory)

    def _common(self, content: Content, names: list[str]) -> str:
        return self._label(content, os.path.commonpath(names) if all(names) else "")

    def _listed(self, content: Content, names: list[str]) -> str:
        """Return some paths for a message, without those that are in a listed directory."""
        known = set(names)
        tops = [name for name in names if not name or name.rpartition("/")[0] not in known]
        others = len(tops) - _MAX_NAMED
        text = ", ".join(self._label(content, name) for name in tops[:_MAX_NAMED])
        return f"{text} and {others} more" if others > 0 else text


def _is_valid(path: str) -> bool:
    """Return whether the API can name a path."""
    return path.isascii() or os.fsencode(path).decode(errors="replace") == path
