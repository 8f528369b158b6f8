"""Every way of copying a container or a custom volume keeps its data, on every storage driver.

The container `original` and the volume `original` are on m1, in the pool `main`. Each has the snapshot `old`, and was
changed afterwards. Select one driver with `-k lvm`.
"""

import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness import guest_files
from tests.harness.block import mounted_with_project_quotas
from tests.harness.ceph import Ceph
from tests.harness.copy_site import POOLS, SIZE_MIB, Site, Way
from tests.harness.daemons import PASSWORD, Cluster
from tests.harness.guest_files import GuestFiles
from tests.harness.requirements import require_ceph, require_thin_pools, require_zfs
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE
from tests.harness.workloads.criu_counter import without_criu

pytestmark = pytest.mark.slow

LAB_DRIVERS = ("prjquota", "lvm", "zfs", "ceph")
"""`prjquota` is the driver `dir` on a file system that can enforce sizes."""
REQUIREMENTS = {"lvm": require_thin_pools, "zfs": require_zfs, "ceph": require_ceph}


_COPY = "copy original copy --target m1"
_NO_WAIT = "-c boot.host_shutdown_timeout=0"
_OUTDATED = "copy original/old copy --target m1"
_INIT = f"init published copy --target m1 -s main -d root,size={SIZE_MIB}MiB; image delete published"
INSTANCE_WAYS = {
    "copy": Way(_COPY),
    "copy-running": Way(f"start original; {_COPY}; stop -f original"),
    "copy-without-snapshots": Way(f"{_COPY} --instance-only", holds="current"),
    "copy-snapshot": Way(_OUTDATED, holds="old"),
    "copy-to-idmap": Way(f"{_COPY} -c security.idmap.isolated=true"),
    "copy-to-pool": Way(f"{_COPY} -s second", pool="second"),
    "copy-to-project": Way(f"{_COPY} --target-project tenant", project="tenant"),
    "copy-to-member": Way("copy original copy --target m2", host="m2"),
    "rename": Way("copy original interim --target m1; move interim copy"),
    "move-to-pool": Way(f"{_COPY}; move copy -s second", pool="second"),
    "move-from-driver": Way(f"{_COPY} -s foreign; move copy -s main"),
    "move-to-project": Way(f"{_COPY}; move copy copy --target-project tenant", project="tenant"),
    "move-to-member": Way(f"{_COPY}; move copy --target m2", host="m2"),
    "move-and-return": Way(f"{_COPY}; move copy --target m2; move copy --target m1"),
    "move-running-and-return": Way(
        f"{_COPY} {_NO_WAIT}; start copy; move copy --target m2 --stateless; move copy --target m1 --stateless; "
        "stop -f copy"
    ),
    "pull": Way("copy near:original far:copy --mode pull", host="far"),
    "push": Way("copy near:original far:copy --mode push", host="far"),
    "relay": Way("copy near:original far:copy --mode relay", host="far"),
    "pull-snapshot": Way("copy near:original/old far:copy", host="far", holds="old"),
    "move-to-server-from-driver": Way(f"{_COPY} -s foreign; move near:copy far:copy -s main", host="far"),
    "refresh": Way(f"{_OUTDATED}; copy original copy --refresh"),
    "refresh-member": Way("copy original/old copy --target m2; copy original copy --refresh", host="m2"),
    "refresh-server": Way("copy near:original/old far:copy; copy near:original far:copy --refresh", host="far"),
    "export": Way("export original FILE; import FILE copy"),
    "export-optimized": Way("export original FILE --optimized-storage; import far: FILE copy", host="far"),
    "publish": Way(f"publish original --alias published; {_INIT}", holds="current"),
    "publish-snapshot": Way(f"publish original/old --alias published; {_INIT}", holds="old"),
}

_TO_M2 = "--target m1 --destination-target m2"
_INTERIM = "copy main/original main/interim"
_TO_FAR = "copy near:main/original far:main/copy"
_CARRIER = f"copy main/original main/copy; lxc init busybox carrier --target m1 {_NO_WAIT}; attach main copy carrier /d"
VOLUME_WAYS = {
    "copy": Way("copy main/original main/copy"),
    "copy-without-snapshots": Way("copy main/original main/copy --volume-only", holds="current"),
    "copy-snapshot": Way("copy main/original/old main/copy", holds="old"),
    "copy-to-pool": Way("copy main/original second/copy", pool="second"),
    "copy-to-project": Way("copy main/original main/copy --target-project tenant", project="tenant"),
    "copy-to-member": Way(f"copy main/original main/copy {_TO_M2}", host="m2"),
    "rename": Way(f"{_INTERIM}; rename main interim copy"),
    "move-to-pool": Way(f"{_INTERIM}; move main/interim second/copy", pool="second"),
    "move-from-driver": Way("copy main/original foreign/interim; move foreign/interim main/copy"),
    "move-to-project": Way(f"{_INTERIM}; move main/interim main/copy --target-project tenant", project="tenant"),
    "move-to-member": Way(f"{_INTERIM}; move main/interim second/copy {_TO_M2}", host="m2", pool="second"),
    "move-with-instance": Way(f"{_CARRIER}; lxc move carrier --target m2; lxc delete carrier", host="m2"),
    "move-running-and-return": Way(
        f"{_CARRIER}; lxc start carrier; lxc move carrier --target m2; lxc move carrier --target m1; "
        "lxc delete -f carrier"
    ),
    "pull": Way(f"{_TO_FAR} --mode pull", host="far"),
    "push": Way(f"{_TO_FAR} --mode push", host="far"),
    "relay": Way(f"{_TO_FAR} --mode relay", host="far"),
    "move-to-server": Way(f"{_INTERIM}; move near:main/interim far:main/copy", host="far"),
    "refresh": Way("copy main/original/old main/copy; copy main/original main/copy --refresh"),
    "refresh-server": Way(f"copy near:main/original/old far:main/copy; {_TO_FAR} --refresh", host="far"),
    "export": Way("export main original FILE; import main FILE copy"),
    "export-optimized": Way("export main original FILE --optimized-storage; import far:main FILE copy", host="far"),
}
"""The commands follow `lxc storage volume`, unless they start with `lxc`."""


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


@pytest.fixture(
    scope="module", params=["dir", "btrfs", *(pytest.param(name, marks=pytest.mark.lab) for name in LAB_DRIVERS)]
)
def site(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Site]:
    driver = request.param
    if driver in REQUIREMENTS:
        REQUIREMENTS[driver]()
    hosts = Cluster(directory / driver, 3, PREFIX + "t")
    near, second, far = hosts.members
    ceph = Ceph(directory / "osd", hosts.switch.host(4)) if driver == "ceph" else None
    for host in hosts.members:
        host.extra |= without_criu() | (ceph.environment if ceph else {})
        if driver == "dir":  # Shift the owners on disk, as on ZFS 2.1, so that every host tests both methods.
            host.extra["LXD_IDMAPPED_MOUNTS_DISABLE"] = "true"
    with ExitStack() as stack:
        if driver == "prjquota":
            stack.enter_context(mounted_with_project_quotas(directory / "quotas"))
        stack.callback(hosts.stop)
        hosts.start()
        if ceph:
            hosts.switch.up(4)
            stack.callback(ceph.down)
            ceph.up()
        near.bootstrap(storage_pools=[POOL], profiles=[ROOT_ALONE])
        hosts.join(second)
        far.patch("/1.0", {"config": {"core.https_address": far.address, "core.trust_password": PASSWORD}})
        far.post(POOLS, POOL)
        far.put("/1.0/profiles/default", ROOT_ALONE)
        for name, server in ("near", near), ("far", far):
            near.lxc("remote", "add", name, server.address, "--accept-certificate", f"--password={PASSWORD}")
            fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
            server.post("/1.0/images/aliases", {"name": "busybox", "target": fingerprint})
        tenant = {"features.images": "false", "features.profiles": "false", "restricted": "true"}
        near.post("/1.0/projects", {"name": "tenant", "config": tenant | {"restricted.snapshots": "allow"}})
        created = Site(driver, near, second, far, stack.enter_context(ExitStack()))
        created.create_pools("main")
        stack.callback(created.delete_all)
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
def test_copy_and_its_restored_snapshot_match_the_original(site: Site, kind: str, way: Way, tmp_path: Path) -> None:
    site.delete_all(keep=("original", "reader"))
    site.create_pools(way.commands)
    if site.driver == "zfs" and "--optimized-storage" in way.commands:  # Another cluster's streams need that.
        site.server(way).lxc("config", "set", "backups.trusted", "true")
    prefix = ["storage", "volume"] if kind == "volume" else []
    for command in way.commands.replace("FILE", str(tmp_path / "export")).split(";"):
        words = shlex.split(command)
        site.near.lxc(*(words[1:] if words[0] == "lxc" else prefix + words))
    check = check_volume if kind == "volume" else check_instance
    size_mib = 0 if site.driver == "dir" else SIZE_MIB
    check(site, way, "old" if way.holds == "old" else "current", size_mib)

    url = f"{POOLS}/{way.pool}/volumes/custom/copy" if kind == "volume" else "/1.0/instances/copy"
    snapshots = site.server(way).get(f"{url}/snapshots?project={way.project}")
    assert len(snapshots) == (1 if way.holds == "both" else 0)
    if snapshots:
        site.server(way).put(f"{url}?project={way.project}", {"restore": "old"})
        check(site, way, "old", size_mib)
