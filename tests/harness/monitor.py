"""Capture the events that `lxc monitor` receives from a member."""

import json
import subprocess
from collections.abc import Callable, Sequence
from typing import Any

from tests.harness.daemons import Daemon, within


class Monitor:
    """A context manager that runs `lxc monitor` for one event type.

    The client does not report when it has subscribed, so `poke` is called to generate events until one arrives.
    `remote` is an optional client remote, written `NAME:`, and `options` are further options of the command.
    """

    def __init__(
        self, member: Daemon, kind: str, poke: Callable[[], object], remote: str = "", options: Sequence[str] = ()
    ) -> None:
        self._member = member
        self._kind = kind
        self._poke = poke
        self._arguments = [*options, remote]
        self._path = member.directory.with_name(f"{member.name}.events")

    def __enter__(self) -> "Monitor":
        assert self._member.host is not None
        with self._path.open("wb") as out:
            self._process = subprocess.Popen(
                [
                    *self._member.host.enter,
                    "lxc",
                    "monitor",
                    "--type",
                    self._kind,
                    "--format",
                    "json",
                    *self._arguments,
                ],
                env=self._member.environment,
                stdout=out,
                stderr=subprocess.DEVNULL,
            )
        within(10, f"the monitor is subscribed to {self._member.name}", self._is_subscribed)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(10)

    def _is_subscribed(self) -> bool:
        self._poke()
        return bool(self.events())

    @property
    def has_ended(self) -> bool:
        """Whether the client has exited by itself."""
        return self._process.poll() is not None

    def events(self) -> list[dict[str, Any]]:
        """Return the metadata of the events received so far, including those caused by `poke`."""
        return [message["metadata"] for message in self.messages()]

    def messages(self) -> list[dict[str, Any]]:
        """Return the complete events received so far."""
        return [json.loads(line) for line in self._path.read_text().split("\n")[:-1] if line]
