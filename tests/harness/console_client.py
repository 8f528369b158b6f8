"""Run `lxc console` on a pseudoterminal."""

import os
import pty
import select
import signal
import subprocess
import termios
import time

from tests.harness.daemons import Daemon


class Client:
    """An `lxc console` process, or another `command` of lxc, on its own pseudoterminal."""

    def __init__(self, member: Daemon, name: str, *options: str, command: str = "console") -> None:
        self._ours, theirs = pty.openpty()
        termios.tcsetwinsize(self._ours, (33, 99))
        assert member.host is not None
        self.process = subprocess.Popen(
            [*member.host.enter, "lxc", command, name, *options],
            env=member.environment,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        self.seen = b""

    def read_until(self, word: bytes) -> None:
        deadline = time.monotonic() + 10
        while word not in self.seen:
            assert time.monotonic() < deadline, self.seen
            self.seen += os.read(self._ours, 4096)

    def has_shown(self, word: bytes) -> bool:
        """Return whether the output so far contains `word`, without waiting for more."""
        output = select.poll()
        output.register(self._ours, select.POLLIN)
        if output.poll(0):
            self.seen += os.read(self._ours, 4096)
        return word in self.seen

    def rest(self) -> bytes:
        """Return all output of the client after it has exited."""
        return self.seen + os.read(self._ours, 65536)

    def type(self, data: bytes) -> None:
        os.write(self._ours, data)

    def paste(self, data: bytes, patience: float = 1) -> bytes:
        """Type until the client accepts no input for `patience` seconds, and return the unsent data."""
        rest = memoryview(data)
        os.set_blocking(self._ours, False)
        while rest and select.select([], [self._ours], [], patience)[1]:  # noqa: TID251 - few files are open
            rest = rest[os.write(self._ours, rest) :]
        os.set_blocking(self._ours, True)
        return bytes(rest)

    def resize(self, rows: int, columns: int) -> None:
        termios.tcsetwinsize(self._ours, (rows, columns))
        self.process.send_signal(signal.SIGWINCH)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(10)
        os.close(self._ours)
