"""Limit the images and backups that a project is uploading, which have no records yet and so count nowhere else."""

import shutil
from collections import Counter
from pathlib import Path

from lxdnode.drivers.config import format_size
from lxdnode.node.errors import TooLarge
from lxdnode.node.machinery.budgets import current_account
from lxdnode.node.projects import limits, restrictions
from lxdnode.node.records.projects import find_project
from lxdnode.node.store.tables import View

_received = Counter[str]()
"""Bytes of the uploads that are being received or wait to be imported, by project."""
_decompressed = Counter[str]()
"""Bytes of the decompressed backups that are being imported, by project."""


class Upload:
    """Counts one incoming file in `directory` towards its project's limits.

    Call `close` when the file has been removed or has a database record.

    All uploads of a project together must fit into its `limits.disk` and, if the project or the client is restricted,
    into half of the free space.
    """

    def __init__(self, view: View, project: str, directory: Path) -> None:
        record = find_project(view, project)
        self._limit = limits.configured(record).get(limits.DISK) if record else None
        self._project = project
        self._directory = directory
        self._is_restricted = bool(current_account() or (record and restrictions.is_restricted(record)))
        self.size = 0

    def add(self, size: int) -> None:
        """Count `size` more bytes of the upload, or raise TooLarge if they exceed the project's limits."""
        if self._limit is not None and _received[self._project] + size > self._limit:
            raise TooLarge(
                f"The images and backups being received are larger than {format_size(self._limit)}, which is "
                f'"{limits.DISK}" of project "{self._project}". Import fewer at a time, or have an administrator '
                "raise the limit"
            )
        if self._is_restricted and _received[self._project] + size > shutil.disk_usage(self._directory).free:
            raise TooLarge(
                "The images and backups that the project is importing are larger than half of this member's free "
                "disk space. Import one at a time, or have an administrator free some space"
            )
        self.size += size
        _received[self._project] += size

    def close(self) -> None:
        """Stop counting the file. This can be repeated."""
        _received[self._project] -= self.size
        self.size = 0


class Decompression:
    """Counts a restricted client's decompressed backup in `directory` until `close`.

    All decompressed backups of a project together may take half of the free space. They must also fit into the
    project's `limits.disk`, unless the project allows snapshots, which count towards no limit.

    Attributes:
        has_disk_limit: The project limits its disk space, in total or in some pool.
    """

    def __init__(self, view: View, project: str, directory: Path) -> None:
        record = find_project(view, project)
        maximums = limits.configured(record) if record else {}
        disk = None if restrictions.allows(view, project, restrictions.SNAPSHOTS) else maximums.get(limits.DISK)
        self.has_disk_limit = limits.DISK in map(limits.general_limit, maximums)
        self._limit = disk and 2 * disk  # Leave room for tar's headers.
        self._project = project
        self._directory = directory
        self._size = 0

    def add(self, size: int) -> None:
        """Count `size` more bytes of the decompressed backup, or raise TooLarge if they exceed the project's limits."""
        total = _decompressed[self._project] + size
        subject = "The backup, with the others that the project is importing, unpacks to more than"
        if self._limit is not None and total > self._limit:
            raise TooLarge(f"{subject} {format_size(self._limit)}, which exceeds the project's disk limit")
        if total > shutil.disk_usage(self._directory).free:  # As much must stay free as the project has taken.
            raise TooLarge(f"{subject} half of this member's free disk space")
        self._size += size
        _decompressed[self._project] = total

    def close(self) -> None:
        """Stop counting the backup. This can be repeated."""
        _decompressed[self._project] -= self._size
        self._size = 0
