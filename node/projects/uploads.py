"""Bound the images and backups that a project is sending to this member, before they have records that count."""

from collections import Counter

from lxdnode.drivers.config import format_size
from lxdnode.node.errors import TooLarge
from lxdnode.node.projects import limits
from lxdnode.node.projects.records import find_project
from lxdnode.node.store.tables import View

_received = Counter[str]()
"""Bytes of the unfinished uploads, by project."""


class Upload:
    """Counts one incoming file until `close`. All of a project's together must fit into its `limits.disk`."""

    def __init__(self, view: View, project: str) -> None:
        record = find_project(view, project)
        self._limit = limits.configured(record).get(limits.DISK) if record else None
        self._project = project
        self.size = 0

    def add(self, size: int) -> None:
        """Count `size` more bytes, or raise TooLarge."""
        if self._limit is not None and _received[self._project] + size > self._limit:
            raise TooLarge(
                f"The images and backups being received are larger than {format_size(self._limit)}, which is "
                f'"{limits.DISK}" of project "{self._project}"'
            )
        self.size += size
        _received[self._project] += size

    def close(self) -> None:
        """Stop counting the file. This can be repeated."""
        _received[self._project] -= self.size
        self.size = 0
