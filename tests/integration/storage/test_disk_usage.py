"""The disk usage of volumes without a size, and what takes the space in a pool, in a cluster on btrfs."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.projects import lxc
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """A cluster with a trash and the pool `small`, of 256 MiB."""
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "u"), image, failover.PATIENT) as created:
        for name in ("m1", "m2", "m3"):
            lxc(created[1], "default", f"storage create small btrfs size=256MiB --target {name}")
        lxc(created[1], "default", "storage create small btrfs")
        created[1].patch("/1.0", {"config": {"trash.retention": "1d"}})
        yield created


def write(member: Daemon, pattern: str, mebibytes: int) -> None:
    """Write a file into the only volume that matches a pattern, as far as the pool has room."""
    [volume] = member.mounted.glob(f"storage-pools/{pattern}")
    with suppress(OSError), (volume / "file").open("wb") as file:
        file.write(os.urandom(mebibytes * MIB))
        os.fsync(file.fileno())


def test_instance_volume_and_trash_entry_show_their_usage(cluster: Cluster) -> None:
    api = cluster[1]

    def trashed() -> Any:
        return json.loads(api.command("trash", "list", "--format", "json").stdout)[0]

    lxc(api, "default", "launch bb web --target m2")
    write(cluster[2], "default/containers/web", 20)
    for name, size in (("data", 8), ("old", 4)):
        lxc(api, "default", f"storage volume create default {name} --target m2")
        write(cluster[2], f"default/custom/*{name}", size)
    lxc(api, "default", "storage volume delete default old")
    within(30, "the trash entry has been measured", lambda: (trashed()["used"] or 0) // MIB == 4)
    assert "4.19MB" in api.command("trash", "list").stdout.decode()

    rows = json.loads(api.command("usage", "default", "--target", "m2", "--format", "json").stdout)
    contents = {row["category"]: row["used"] // MIB for row in rows}
    assert (contents["instances"], contents["volumes"], contents["trash"]) == (20, 8, 4)
    root = api.get("/1.0/instances/web/state")["disk"]["root"]
    assert 20 * MIB <= root["usage"] < 30 * MIB and root["measured_at"] and root["total"] == 0
    assert "Disk usage" in api.lxc("info", "web").stdout.decode()
    usage = api.get("/1.0/storage-pools/default/volumes/custom/data/state")["usage"]
    assert usage["used"] == 8 * MIB and usage["measured_at"]
    lxc(api, "default", "delete -f web")


def test_status_says_what_fills_the_pool_of_another_member(cluster: Cluster) -> None:
    api = cluster[1]

    def status() -> str:
        return " ".join(api.command("status", check=False).stdout.decode().split())

    lxc(api, "default", "storage volume create small filler --target m3")
    write(cluster[3], "small/custom/*filler", 256)
    within(90, "the status says what the pool holds", lambda: "That pool holds: volumes " in status())
