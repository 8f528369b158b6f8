"""Fill a service's data directory inside a running guest, and check copies of it from inside other guests.

Example:
    install(server, "c1")                            # Copies of c1 then have the program too.
    expected = GuestFiles(server, "c1", "/srv").fill()
    ...
    GuestFiles(other, "copy", "/srv").check(expected, size_mib=32)
"""

import os
import zlib
from dataclasses import dataclass
from pathlib import Path

from tests.harness.daemons import Daemon
from tests.harness.namespaces import run

Description = dict[str, str]
"""Values by `PATH PROPERTY`: contents, owner, mode, mtime, each ACL and extended attribute, links and holes."""
_PROGRAM = "/usr/bin/guest-files"


def compiled(name: str) -> bytes:
    """Return a static program for guests from NAME.c. It is kept beside the bytecode, because the lab has no gcc."""
    source = Path(__file__).with_name(f"{name}.c")
    program = source.with_name("__pycache__") / f"{source.stem}.{zlib.crc32(source.read_bytes()):08x}"
    if not program.exists():
        program.parent.mkdir(exist_ok=True)
        unfinished = program.with_suffix(f".{os.getpid()}")
        run("gcc", "-static", "-s", "-O1", "-Wall", "-o", str(unfinished), str(source))
        unfinished.rename(program)
    return program.read_bytes()


def install(server: Daemon, instance: str, project: str = "default") -> None:
    """Put the program that `GuestFiles` needs into a container."""
    url = f"/1.0/instances/{instance}/files?path={_PROGRAM}&project={project}"
    server.call("POST", url, compiled("guest_files"), {"X-LXD-mode": "0755"})


@dataclass(frozen=True)
class GuestFiles:
    """The directory `path` in a running container, which may be the top directory of a custom volume."""

    server: Daemon
    instance: str
    path: str
    project: str = "default"

    def fill(self) -> Description:
        """Give the directory to a service's user, create files of every kind in it, and describe the result."""
        return _parse(self._run("fill"))

    def change(self) -> Description:
        """Add, change and remove files and attributes, once after `fill`, and describe the result."""
        return _parse(self._run("change"))

    def check(self, expected: Description, size_mib: int = 0) -> None:
        """Assert that the directory is as described, and that the service's user can write. This changes the files.

        Args:
            size_mib: The size that the otherwise almost empty volume must enforce, or 0 not to test that.
        """
        found = _parse(self._run("describe"))
        differences = [
            f"{key}: {found.get(key)} instead of {expected.get(key)}"
            for key in sorted(expected.keys() | found.keys())
            if found.get(key) != expected.get(key)
        ]
        assert not differences, "\n".join([f"{self.instance}{self.path} differs:", *differences])
        written = int(self._run("use", str(2 * size_mib)))
        # The image and the file system take their share, and ZFS notices a little late that a quota is reached.
        assert size_mib * 0.4 <= written <= size_mib * 1.15, f"{written} MiB fit into a volume of {size_mib} MiB"

    def _run(self, action: str, *arguments: str) -> str:
        body = {"command": [_PROGRAM, action, self.path, *arguments], "record-output": True}
        done = self.server.post(f"/1.0/instances/{self.instance}/exec?project={self.project}", body)["metadata"]
        log = done["output"]["2" if done["return"] else "1"].partition("?")[0]
        status, _headers, output = self.server.request("GET", f"{log}?project={self.project}")
        assert (done["return"], status) == (0, 200), f"{action} in {self.instance}{self.path}: {output.decode()}"
        return output.decode()


def _parse(output: str) -> Description:
    """Parse the program's output. An inode is identified by the first of its hard links, since its number varies."""
    description: Description = {}
    first_links: dict[str, str] = {}
    for line in filter(None, output.split("\n")):
        key, value = line.split("\t")
        description[key] = first_links.setdefault(value, key) if key.endswith(" inode") else value
    return description


if __name__ == "__main__":
    compiled("guest_files")
    compiled("unix_request")
