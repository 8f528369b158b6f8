"""A stack with a database and uploads on separate volumes, and an outside client that stores a file and then its row.

The client sends a row only after its file has been acknowledged. So in any state from one moment, every row has its
file, while a database that is newer than the uploads has rows without files.

    registry.push("shell:1", oci_images.shell())
    path = write_stack(tmp_path / "shop", uploads.document(f"{registry.address}/shell:1"))
    compose(api, path, "up", f"--address={address}")
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
        ...  # Kill a host, or wait for a backup.
    rows, files = uploads.stored(api, "shop")
    assert rows and rows <= files
"""

import itertools
import socket
import threading
from contextlib import suppress
from typing import Any, NamedTuple, Self

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import Host

PORT = 8080
_DATABASE = 'read -r row && echo "$row" >> /data/rows && sync /data/rows && echo "$row"'
_WEB = """while read -r kind id; do
    case $kind in
    file) echo "$id" > /data/$id && sync /data/$id /data && echo "$id" || exit;;
    row) [ "$(echo "$id" | timeout 3 nc db 5432)" = "$id" ] && echo "$id" || exit;;
    esac
done"""


def document(image: str) -> dict[str, Any]:
    """Return the Compose document, given a reference to `oci_images.shell`.

    The service `web` publishes `PORT`, keeps the files, and passes each row to `db`, which it finds by name.
    """

    def service(port: int, script: str, volume: str) -> dict[str, Any]:
        command = ["nc", "-ll", "-p", str(port), "-e", "sh", "-c", script.replace("$", "$$")]
        return {"image": image, "init": True, "command": command, "volumes": [f"{volume}:/data"]}

    web = service(PORT, _WEB, "uploads") | {"depends_on": ["db"], "ports": [f"{PORT}:{PORT}"]}
    return {"services": {"db": service(5432, _DATABASE, "rows"), "web": web}, "volumes": {"rows": {}, "uploads": {}}}


class Stored(NamedTuple):
    """The numbers of the uploads that have a row, and of those that have a file."""

    rows: set[int]
    files: set[int]


def stored(api: Daemon, stack: str, project: str = "default") -> Stored:
    """Return what a running stack has. The rows are read first, so a client may go on writing meanwhile."""

    def numbers(service: str, script: str) -> set[int]:
        output = api.lxc("exec", "--project", project, f"{stack}-{service}", "--", "sh", "-c", script).stdout
        return {int(word) for word in output.split() if word.isdigit()}

    rows = numbers("db", "cat /data/rows || true")
    return Stored(rows, numbers("web", "cat /data/[0-9]* || true"))


class Uploader:
    """Uploads from a host to an address throughout a block, and reconnects after any failure.

    Args:
        first: The number of the first upload. A second client of the same stack needs numbers of its own.

    Attributes:
        acknowledged: The uploads whose file and row the stack has confirmed, in order.
    """

    def __init__(self, host: Host, address: str, first: int = 0) -> None:
        self._namespace = f"/run/netns/{host.namespace}"
        self._address = address
        self._numbers = itertools.count(first)
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.acknowledged: list[int] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def wait_for_uploads(self, count: int = 5, timeout: float = 60) -> None:
        """Wait until `count` more uploads have been acknowledged."""
        wanted = len(self.acknowledged) + count
        within(timeout, "the stack stores uploads", lambda: len(self.acknowledged) >= wanted)

    def _run(self) -> None:
        while not self._done.wait(0.05):
            with suppress(OSError):
                self._upload()

    def _upload(self) -> None:
        """Store one upload. Each has its own connection, which goes to whatever has the address at that moment."""
        with network_namespace(self._namespace):
            connection = socket.create_connection((self._address, PORT), 2)
        number = next(self._numbers)
        with connection, connection.makefile("rb") as replies:
            connection.settimeout(10)
            for kind in (b"file", b"row"):
                connection.sendall(b"%s %d\n" % (kind, number))
                if replies.readline() != b"%d\n" % number:
                    return
        self.acknowledged.append(number)
