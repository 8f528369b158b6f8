"""Every way of copying a container or a custom volume keeps its data, on every storage driver.

The container `original` and the volume `original` are on m1, in the pool `main`. Each has the snapshot `old`, and was
changed afterwards. Select one driver with `-k lvm`.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path

import pytest

from tests.harness import guest_files
from tests.harness.copy_site import DRIVERS, POOLS, SIZE_MIB, Site, Way, create_pool, running_site
from tests.harness.copy_ways import INSTANCE_WAYS, VOLUME_WAYS
from tests.harness.daemons import within
from tests.harness.guest_files import GuestFiles
from tests.harness.metrics import scrape

pytestmark = pytest.mark.slow

DRIVER_PATHS = (
    "instance-copy",  # Clones of a volume and its snapshots. Each way then restores a snapshot.
    "instance-copy-to-pool",  # Native streams between two pools of a host.
    "instance-copy-to-member",  # Native streams between members, or a clone in a shared pool.
    "instance-move-from-driver",  # Files that are copied out of the driver's volumes, and into them.
    "instance-move-to-project",  # A rename of a volume with its snapshots, to a name with a project's prefix.
    "instance-move-and-return",  # A replica and its reversal, or the release and activation of a shared volume.
    "instance-pull",  # LXD's migration protocol, in the driver's stream format if it has one.
    "instance-export-optimized",  # The driver's backup format, if it has one.
    "instance-offsite",  # A temporary snapshot of a volume that is in use.
    "instance-publish",  # An image volume, and a container that is created from it.
    "volume-copy",  # Clones of a custom volume, whose snapshots have other names and mount points.
    "volume-export",  # A tarball of mounted snapshots, and their creation one by one from it.
)
"""The ways that run on the lab's pools: one for each path through a driver. The others differ only above it.

A refresh replaces the contents of an existing volume. LVM, ZFS and Ceph have `test_copy_is_refreshed` for that.
"""


def alternating(kind: str, ways: Iterable[str]) -> Iterator[str]:
    """Yield the ID of one case for each basic way, on `dir` and btrfs in turn. Only btrfs has optimized exports."""
    basic = ("copy", "copy-to-member", "move-to-pool", "pull", "refresh", "export", "export-optimized", "offsite")
    basic_of_instances = ("copy-to-idmap", "move-running-and-return", "undelete", "publish")
    chosen = [name for name in ways if name in basic or (kind == "instance" and name in basic_of_instances)]
    for name, driver in zip(chosen, cycle(("dir", "btrfs") if kind == "instance" else ("btrfs", "dir"))):
        yield f"{'btrfs' if 'optimized' in name else driver}-{kind}-{name}"


def create_originals(site: Site) -> None:
    server = site.near
    size = {"size": f"{SIZE_MIB}MiB"}
    url = "/1.0/instances/original"
    root = {"type": "disk", "path": "/", "pool": "main"} | size
    source = {"type": "image", "alias": "busybox"}
    server.post("/1.0/instances?target=m1", {"name": "original", "source": source, "devices": {"root": root}})
    guest_files.install(server, "original")
    server.put(f"{url}/state", {"action": "start"})
    server.post(f"{POOLS}/main/volumes/custom?target=m1", {"name": "original", "config": size})
    writer = site.reader(Way(""))
    server.lxc("storage", "volume", "attach", "main", "original", writer, "/srv")
    for kind, guest, parent in (
        ("instance", "original", url),
        ("volume", writer, f"{POOLS}/main/volumes/custom/original"),
    ):
        files = GuestFiles(server, guest, "/srv")
        site.expected[kind, "old"] = files.fill()
        server.post(f"{parent}/snapshots", {"name": "old"})
        site.expected[kind, "current"] = files.change()
        assert site.expected[kind, "current"]["./sparse holes"] == "______"
    server.put(f"{url}/state", {"action": "stop", "force": True})


@pytest.fixture(scope="module", params=DRIVERS)
def site(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Site]:
    with running_site(request.param, directory, image) as created:
        create_originals(created)
        yield created


def check_instance(site: Site, way: Way, age: str, size_mib: int) -> None:
    server = site.server(way)
    state = f"/1.0/instances/copy/state?project={way.project}"
    record = server.get(f"/1.0/instances/copy?project={way.project}")
    assert record["expanded_devices"]["root"]["pool"] == way.pool
    assert way.host in ("far", record["location"])
    server.put(state, {"action": "start"})
    GuestFiles(server, "copy", "/srv", way.project).check(site.expected["instance", age], size_mib)
    server.put(state, {"action": "stop", "force": True})


def check_volume(site: Site, way: Way, age: str, size_mib: int) -> None:
    server = site.server(way)
    reader = site.reader(way)
    volume = server.get(f"{POOLS}/{way.pool}/volumes/custom/copy?project={way.project}")
    assert volume["config"]["size"] == f"{SIZE_MIB}MiB"
    url = f"/1.0/instances/{reader}?project={way.project}"
    server.patch(url, {"devices": {"copy": {"type": "disk", "pool": way.pool, "source": "copy", "path": "/mnt"}}})
    try:
        GuestFiles(server, reader, "/mnt", way.project).check(site.expected["volume", age], size_mib)
    finally:
        server.patch(url, {"devices": {"copy": {"type": "none"}}})


@pytest.mark.parametrize(
    ("kind", "way"),
    [
        pytest.param(kind, way, id=f"{kind}-{name}")
        for kind, ways in (("instance", INSTANCE_WAYS), ("volume", VOLUME_WAYS))
        for name, way in ways.items()
    ],
)
@pytest.mark.ci_cases(*alternating("instance", INSTANCE_WAYS), *alternating("volume", VOLUME_WAYS))
@pytest.mark.lab_cases(*(f"*-{name}" for name in DRIVER_PATHS), "prjquota-instance-refresh")
def test_copy_and_its_restored_snapshot_match_the_original(site: Site, kind: str, way: Way, tmp_path: Path) -> None:
    site.follow(way, kind, tmp_path / "export")
    check = check_volume if kind == "volume" else check_instance
    size_mib = 0 if site.driver == "dir" else SIZE_MIB
    check(site, way, "old" if way.holds == "old" else "current", size_mib)

    url = f"{POOLS}/{way.pool}/volumes/custom/copy" if kind == "volume" else "/1.0/instances/copy"
    listed = site.server(way).get(f"{url}/snapshots?project={way.project}")
    snapshots = [name for name in listed if "/before-restore-" not in name]  # What a restore has overwritten.
    assert len(snapshots) == (1 if way.holds == "both" else 0)
    if snapshots:
        site.server(way).put(f"{url}?project={way.project}", {"restore": "old"})
        check(site, way, "old", size_mib)


@pytest.mark.lab_cases("ceph")  # Only a shared pool is not deleted together with its volumes.
def test_trash_is_emptied_and_goes_with_its_pool(site: Site) -> None:
    site.delete_all(keep=("original", "reader"))
    near = site.near

    def fill_trash(name: str) -> None:
        near.lxc("copy", "original", name, "--target", "m1", "-s", "doomed")
        near.lxc("storage", "volume", "copy", "main/original", f"doomed/{name}")
        near.patch("/1.0", {"config": {"trash.retention": "1d"}})
        near.lxc("delete", name)
        near.lxc("storage", "volume", "delete", "doomed", name)
        near.patch("/1.0", {"config": {"trash.retention": ""}})

    with ExitStack() as stack:
        create_pool(stack, [near, site.second], "doomed", site.driver)
        fill_trash("first")
        assert near.get("/internal/unknown") == site.second.get("/internal/unknown") == []
        near.delete("/1.0/trash")
        within(60, "the space is freed", lambda: scrape(near).value("lxd_node_trash_pending_deletions") == 0)
        assert near.get("/internal/unknown") == []
        fill_trash("second")
    within(60, "the entries are gone", lambda: scrape(near).value("lxd_node_trash_pending_deletions") == 0)
    assert near.get("/1.0/trash") == []
    with ExitStack() as stack:  # This fails, or finds orphans, if the old pool's storage was kept.
        create_pool(stack, [near, site.second], "doomed", site.driver)
        assert near.get("/internal/unknown") == []
