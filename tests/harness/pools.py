"""Driver-independent container helpers for storage pool tests."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.harness.daemons import Daemon, within
from tests.harness.refresh import check_rebuild, check_refresh

C1 = "/1.0/containers/c1"


@contextmanager
def temporary_pool(server: Daemon, name: str, driver: str, config: Mapping[str, str]) -> Iterator[Daemon]:
    """Create a loop-backed pool. On exit, delete all containers and the pool, and check that its file is gone."""
    server.post("/1.0/storage-pools", {"name": name, "driver": driver, "config": config})
    yield server
    for url in server.get("/1.0/containers"):
        if server.get(url)["status"] == "Running":
            server.put(f"{url}/state", {"action": "stop", "force": True})
        server.delete(url)
    server.delete(f"/1.0/storage-pools/{name}")
    within(60, "the loop file is deleted", lambda: not list(server.directory.glob("disks/*")))


def create(server: Daemon, pool: str, name: str, fingerprint: str, **root: str) -> None:
    """Create a container with its root disk in `pool`."""
    disk = {"type": "disk", "path": "/", "pool": pool} | root
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": name, "source": source, "devices": {"root": disk}})


def start(server: Daemon) -> None:
    """Start c1."""
    server.put(f"{C1}/state", {"action": "start"})


def write(server: Daemon, text: str) -> None:
    """Write /root/note in c1."""
    server.call("POST", f"{C1}/files?path=/root/note", text.encode())


def read(server: Daemon, name: str = "c1") -> str:
    """Return the content of /root/note in a container."""
    return server.request("GET", f"/1.0/containers/{name}/files?path=/root/note")[2].decode()


def check_restore_after_restart(server: Daemon) -> None:
    """Snapshot the running c1, restart the daemon, and check that copying and restoring work."""
    write(server, "before")
    server.post(f"{C1}/snapshots", {"name": "s1"})
    write(server, "after")
    server.terminate()
    server.start().wait_ready()
    assert read(server) == "after"
    server.post("/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}})
    server.put(C1, {"restore": "s1"})
    assert read(server) == "before"
    assert server.get(C1)["status"] == "Running"
    server.delete(f"{C1}/snapshots/s1")
    assert read(server, "c2") == "after"


def check_default_size(server: Daemon, pool: str, fingerprint: str) -> None:
    """Check that `volume.size` limits a new container and custom volume. Their file systems report the limit."""
    url = f"/1.0/storage-pools/{pool}"
    server.patch(url, {"config": {"volume.size": "20MiB"}})
    create(server, pool, "c1", fingerprint)
    server.post(f"{url}/volumes/custom", {"name": "data"})
    for volume in ("containers/c1", "custom/default_data"):
        space = os.statvfs(server.mounted / "storage-pools" / pool / volume)
        assert 15 << 20 < space.f_blocks * space.f_frsize < 25 << 20
    server.delete(f"{url}/volumes/custom/data")


def check_refresh_of_copy(server: Daemon) -> None:
    """Copy c1 within its pool, and check that the copy can be refreshed and rebuilt."""
    server.lxc("copy", "c1", "c2")
    check_refresh(server, "c1", server, "c2", "c1", "c2")
    server.lxc("stop", "--force", "c1")  # `lxc` has given the copy the same MAC address.
    check_rebuild(server, "c2", server.get(C1)["config"]["volatile.base_image"])


def check_evacuation(owner: Daemon, api: Daemon) -> None:
    """Evacuate and restore the member that runs c1, and check c1's files. The snapshot s1 is left behind."""
    write(api, "in the snapshot")
    api.post(f"{C1}/snapshots", {"name": "s1"})
    api.patch(C1, {"config": {"cluster.evacuate": "migrate"}})
    for action in ("evacuate", "restore"):
        write(api, f"before {action}")
        api.call("POST", f"/1.0/cluster/members/{owner.name}/state", {"action": action}, timeout=120)
        container = api.get(C1)
        assert (container["status"], container["location"] == owner.name) == ("Running", action == "restore")
        assert api.lxc("exec", "c1", "--", "cat", "/root/note").stdout.decode() == f"before {action}"
    api.put(C1, {"restore": "s1"})
    assert read(api) == "in the snapshot"
