"""Collect the problems and notes about a Compose file, so that the user sees all of them at once."""

from collections.abc import Iterator
from contextlib import contextmanager

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.node.cli.compose.model import Json


class Findings:
    """The `problems` for which a Compose document is refused, and the `notes` on where it differs from Docker."""

    def __init__(self, document: Json) -> None:
        self._document = document
        self.problems: list[str] = []
        self.notes: list[str] = []

    @contextmanager
    def at(self, *place: str) -> Iterator[None]:
        """Catch an error in the block, and record it as a problem at `place`, such as a service and its setting."""
        try:
            yield
        except (ValueError, InvalidSetting, OSError) as error:
            self.problems.append(f"{'.'.join(place)}: {error}")

    def definition(self, section: str, key: str) -> Json:
        """Return an entry of a top-level section, such as `volumes`, and note that its labels have no effect."""
        definition = (self._document.get(section) or {}).get(key) or {}
        if definition.get("labels"):
            self.notes.append(f"{section}.{key}: labels have no effect")
        return definition
