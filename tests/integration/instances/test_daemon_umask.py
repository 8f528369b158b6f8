"""A daemon started from a shell with a restrictive umask."""

from pathlib import Path

import pytest

from tests.harness.daemons import Cluster
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.slow


def test_containers_do_not_inherit_daemon_umask(directory: Path, image: bytes) -> None:
    created = Cluster(directory / "u", 1, PREFIX + "u", "10.97.0")
    server = created[1]
    server.program = ["sh", "-c", 'umask 077; exec "$0" "$@"', *server.program]
    try:
        created.start()
        server.post("/1.0/storage-pools", POOL)
        root = {"root": {"type": "disk", "path": "/", "pool": "default"}}
        fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        source = {"type": "image", "fingerprint": fingerprint}
        server.post("/1.0/containers", {"name": "c1", "source": source, "devices": root})
        server.put("/1.0/containers/c1/state", {"action": "start"})
        assert server.lxc("exec", "-T", "c1", "--", "sh", "-c", "umask").stdout == b"0022\n"
    finally:
        created.stop()
