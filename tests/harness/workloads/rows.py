"""A service in a busybox guest that stores numbered rows, and a client outside that counts what was acknowledged."""

import itertools
import socket
import threading
from contextlib import suppress
from typing import Self

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.servers import host_of

_PORT = 5432
PROXY = {"type": "proxy", "listen": f"tcp:0.0.0.0:{_PORT}", "connect": f"tcp:127.0.0.1:{_PORT}"}
INIT = f"""#!/bin/sh
if [ "$1" = serve ]; then
    while read -r row; do
        echo "$row" >> /data/rows && sync /data/rows || exec kill 1
        echo "$row"
    done
    exit
fi
trap 'while [ -e /data/linger ]; do touch /data/stopping; sleep 0.1; done; exit 0' PWR TERM
ip link set lo up
nc -ll -p {_PORT} -e /sbin/init serve &
wait
""".encode()
"""The guest's /sbin/init. It acknowledges a row once that is on the volume at /data, and dies if it cannot write.
Its shutdown lasts as long as /data/linger exists.
"""


class Writer:
    """Writes rows during a block, through whichever member has the service on `port`.

    Attributes:
        acknowledged: The rows that the service has confirmed, in order.
    """

    def __init__(self, cluster: Cluster, port: int = _PORT) -> None:
        self._port = port
        self._members = list(cluster.members)
        self._numbers = itertools.count()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._served_by = ""
        self.acknowledged: list[int] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def wait_for_rows(self, member: str, count: int = 5) -> None:
        """Wait until `count` more rows have been acknowledged, the last one on the named member."""
        wanted = len(self.acknowledged) + count
        within(
            60,
            f"{member} stores rows",
            lambda: len(self.acknowledged) >= wanted and self._served_by == member,
        )

    def missing(self, api: Daemon, name: str, project: str = "default") -> set[int]:
        """Return the acknowledged rows that a running container lacks."""
        acknowledged = set(self.acknowledged)
        stored = api.lxc("exec", "--project", project, name, "--", "cat", "/data/rows").stdout
        return acknowledged - {int(row) for row in stored.split() if row.isdigit()}

    def _run(self) -> None:
        for member in itertools.cycle(self._members):
            with suppress(OSError):
                self._write_through(member)
            if self._done.wait(0.05):
                return

    def _write_through(self, member: Daemon) -> None:
        with network_namespace(f"/run/netns/{host_of(self._members[-1]).namespace}"):
            connection = socket.create_connection((host_of(member).address, self._port), 5)
        with connection, connection.makefile("rb") as replies:
            while not self._done.wait(0.1):
                row = b"%d\n" % next(self._numbers)
                connection.sendall(row)
                if replies.readline() != row:
                    return
                self._served_by = member.name
                self.acknowledged.append(int(row))
