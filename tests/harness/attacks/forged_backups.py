"""Build container backups with forged metadata."""

import io
import json
import tarfile
from copy import copy
from typing import Any

import pytest

from tests.harness.daemons import Daemon

HEADERS = {"Content-Type": "application/octet-stream"}
URL = "/1.0/containers"


@pytest.fixture
def files(server: Daemon, fingerprint: str) -> bytes:
    """A backup of an ordinary container."""
    server.post(URL, {"name": "model", "source": {"type": "image", "fingerprint": fingerprint}})
    server.post(f"{URL}/model/backups", {"name": "b"})
    content = server.request("GET", f"{URL}/model/backups/b/export")[2]
    server.lxc("delete", "model")
    return content


def forged(content: bytes, name: str, container: dict[str, Any], *snapshots: dict[str, Any]) -> bytes:
    """Return the backup with forged metadata.

    Each snapshot gets a copy of the container's files. The container and each snapshot get a CRIU checkpoint.
    """
    texts = {
        "index.yaml": {"name": name, "pool": "default", "snapshots": [snapshot["name"] for snapshot in snapshots]},
        "container/backup.yaml": {
            "container": {"name": name, "profiles": ["default"], **container},
            "snapshots": list(snapshots),
        },
    }
    out = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(content)) as old, tarfile.open(fileobj=out, mode="w") as new:
        for path, text in texts.items():
            entry, data = tarfile.TarInfo(f"backup/{path}"), json.dumps(text).encode()
            entry.size = len(data)
            new.addfile(entry, io.BytesIO(data))
        for top in ("container", *(f"snapshots/{snapshot['name']}" for snapshot in snapshots)):
            new.addfile(tarfile.TarInfo(f"backup/{top}/state/inventory.img"))
        for result in list(old):
            if result.name.startswith("backup/container/rootfs"):
                for top in ("container", *(f"snapshots/{snapshot['name']}" for snapshot in snapshots)):
                    copied = copy(result)
                    copied.name = result.name.replace("backup/container", f"backup/{top}", 1)
                    copied.linkname = result.linkname.replace("backup/container", f"backup/{top}", 1)
                    new.addfile(copied, old.extractfile(result) if result.isreg() else None)
    return out.getvalue()
