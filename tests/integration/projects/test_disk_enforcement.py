"""A project cannot store more than its disk limit, on any driver and by any route."""

import gzip
import io
import os
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.harness.block import mounted_with_project_quotas
from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, within
from tests.harness.pools import temporary_pool
from tests.harness.projects import create, lxc, read_note, temporary_project, write_note
from tests.harness.requirements import require_thin_pools, require_zfs
from tests.harness.restricted import Client
from tests.harness.servers import BRIDGE, POOL, PREFIX

pytestmark = pytest.mark.slow
MIB = 1 << 20
POOL_NAME = f"{PREFIX}sized"
ROOT = {"type": "disk", "path": "/", "pool": POOL_NAME, "size": "8MiB"}
VOLUMES = f"/1.0/storage-pools/{POOL_NAME}/volumes/custom"
DATA = os.urandom(24 * MIB)
"""Random, because ZFS compresses."""
STOPPED_EARLY = "(?i)quota exceeded|No space left|run out of disk space"
TOO_LARGE = f"{STOPPED_EARLY}|does not fit|already uses|Increase the size|shrink"


@pytest.fixture(
    scope="module", params=["btrfs", *(pytest.param(name, marks=pytest.mark.lab) for name in ("dir", "lvm", "zfs"))]
)
def host(request: pytest.FixtureRequest, directory: Path) -> Iterator[Daemon]:
    """A server with a pool that enforces sizes. The project `free` has a container and a volume `big` with `DATA`."""
    driver = request.param
    if require := {"lvm": require_thin_pools, "zfs": require_zfs}.get(driver):
        require()
    with ExitStack() as stack:
        config = {"size": "1GiB"}
        if driver == "dir":
            stack.enter_context(mounted_with_project_quotas(directory / "quotas"))
            config = {"source": f"{directory}/quotas/pool"}
        hosts = Cluster(directory / driver, 1, PREFIX + "q")
        stack.callback(hosts.stop)
        server = hosts.start()[1]
        server.patch("/1.0", {"config": {"core.https_address": server.address, "core.trust_password": PASSWORD}})
        server.lxc("remote", "add", "self", server.address, "--accept-certificate", "--password", PASSWORD)
        server.post("/1.0/storage-pools", POOL)
        server.post("/1.0/networks", BRIDGE)
        stack.enter_context(temporary_pool(server, POOL_NAME, driver, config))
        stack.enter_context(temporary_project(server, "free"))
        server.put("/1.0/profiles/default?project=free", {"devices": {"root": ROOT | {"size": "64MiB"}}})
        create(server, "free", "big")
        server.call("POST", "/1.0/instances/big/files?path=/data&project=free", DATA)
        server.post(f"{VOLUMES}?project=free", {"name": "big", "config": {"size": "64MiB"}})
        volume_file(server, "free_big").write_bytes(DATA)
        yield server


@pytest.fixture
def limited(host: Daemon) -> Iterator[Daemon]:
    """The server with the project `p`, which is limited to 80 MiB and whose profile has a root disk of 8 MiB."""
    with temporary_project(host, "p", {"limits.disk": "80MiB"}):
        host.put("/1.0/profiles/default?project=p", {"devices": {"root": ROOT}})
        yield host
    assert host.get("/internal/cluster/status")["unknown"] == []


def volume_file(server: Daemon, volume: str) -> Path:
    return server.mounted / f"storage-pools/{POOL_NAME}/custom/{volume}/data"


def allocated(server: Daemon) -> int:
    return int(server.get("/1.0/projects/p/state")["resources"]["disk"]["Usage"]) // MIB


def tarball(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def test_volume_cannot_be_shrunk_or_restored_below_its_data(limited: Daemon) -> None:
    url = f"{VOLUMES}/v?project=p"
    limited.post(f"{VOLUMES}?project=p", {"name": "v", "config": {"size": "64MiB"}})
    volume_file(limited, "p_v").write_bytes(DATA)
    with pytest.raises(ApiError, match=TOO_LARGE):
        limited.patch(url, {"config": {"size": "16MiB"}})
    assert allocated(limited) == 64
    limited.post(f"{VOLUMES}/v/snapshots?project=p", {"name": "full"})
    volume_file(limited, "p_v").write_bytes(b"little")
    with pytest.raises(ApiError, match=TOO_LARGE):  # ZFS counts the snapshot, and refuses the first step.
        limited.patch(url, {"config": {"size": "16MiB"}})
        limited.put(url, {"restore": "full"})
    assert volume_file(limited, "p_v").read_bytes() == b"little"


@pytest.mark.release
def test_root_disk_keeps_its_allocation_until_its_files_fit(limited: Daemon) -> None:
    lxc(limited, "p", "profile device set default root size=64MiB")
    create(limited, "p", "c")
    limited.call("POST", "/1.0/instances/c/files?path=/data&project=p", DATA)
    is_slow = limited.get(f"/1.0/storage-pools/{POOL_NAME}")["driver"] == "lvm"
    for owner in ("instances/c", "profiles/default"):
        # A profile change waits only a few seconds for its containers, which e2fsck can exceed.
        with suppress(ApiError) if is_slow and "profiles" in owner else pytest.raises(ApiError, match=TOO_LARGE):
            limited.patch(f"/1.0/{owner}?project=p", {"devices": {"root": ROOT | {"size": "20MiB"}}})
        assert allocated(limited) == 64
    with pytest.raises(ApiError, match="Reached maximum aggregate value"):
        create(limited, "p", "second")
    lxc(limited, "p", "profile device set default root size=60MiB")  # ext4 cannot be shrunk further.
    within(30, "the release", lambda: allocated(limited) == 60)


def test_image_is_unpacked_within_the_root_disk(limited: Daemon) -> None:
    metadata = f"architecture: {os.uname().machine}\ncreation_date: 1\n".encode()
    image = tarball({"metadata.yaml": metadata, "rootfs/data": DATA})
    fingerprint = limited.call("POST", "/1.0/images?project=p", image)["metadata"]["fingerprint"]
    rebuild = {"source": {"type": "image", "fingerprint": fingerprint}}
    with pytest.raises(ApiError, match=STOPPED_EARLY):
        create(limited, "p", "c", fingerprint)
    create(limited, "p", "c")
    write_note(limited, "p", "c", "kept")
    with pytest.raises(ApiError, match=STOPPED_EARLY):
        limited.post("/1.0/instances/c/rebuild?project=p", rebuild)
    assert read_note(limited, "p", "c") == "kept"
    lxc(limited, "p", "profile device set default root size=40MiB")
    limited.post("/1.0/instances/c/rebuild?project=p", rebuild)
    create(limited, "p", "fits", fingerprint)
    assert limited.get(f"/1.0/storage-pools/{POOL_NAME}/volumes/image?project=p") == []
    for name in ("c", "fits"):
        with pytest.raises(ApiError, match=STOPPED_EARLY):
            limited.call("POST", f"/1.0/instances/{name}/files?path=/more&project=p", DATA * 2)


@pytest.mark.release
@pytest.mark.parametrize("size", ["8MiB", "16MiB"], ids=["far-too-small", "within-transfer-quota"])
# Transfers of containers and volumes make the same calls to a driver. On LVM and ZFS, the test with a volume is enough.
@pytest.mark.lab_cases("dir-within-transfer-quota")
def test_larger_container_cannot_enter(limited: Daemon, tmp_path: Path, size: str) -> None:
    lxc(limited, "p", f"profile device set default root size={size}")
    create(limited, "p", "old")
    write_note(limited, "p", "old", "kept")
    lxc(limited, "free", f"export big {tmp_path}/plain --compression none")
    lxc(limited, "free", f"export big {tmp_path}/optimized --compression none --optimized-storage")
    for project, command in (
        ("p", f"import {tmp_path}/plain"),
        ("p", f"import {tmp_path}/optimized"),
        ("free", "copy big new --target-project p"),
        ("free", "copy big self:new --target-project p"),
        ("free", "copy big old --target-project p --refresh"),
        ("free", "copy big self:old --target-project p --refresh"),
        ("free", "move big big --target-project p"),
    ):
        with pytest.raises(AssertionError, match=TOO_LARGE):
            lxc(limited, project, command)
    assert limited.get("/1.0/instances?project=p") == ["/1.0/instances/old?project=p"]
    assert read_note(limited, "p", "old") == "kept"


@pytest.mark.release
@pytest.mark.lab_cases("dir")  # The round trips on LVM and ZFS also copy into volumes that have a size.
def test_container_and_volume_that_fit_can_enter(limited: Daemon) -> None:
    lxc(limited, "p", "profile device set default root size=40MiB")
    for options in ("", "--refresh"):
        lxc(limited, "free", f"copy big self:new --target-project p {options}")
    assert limited.request("GET", "/1.0/instances/new/files?path=/data&project=p")[2] == DATA
    lxc(limited, "p", "delete new")
    for options in ("", "--refresh"):
        lxc(limited, "free", f"storage volume copy {POOL_NAME}/big self:{POOL_NAME}/new --target-project p {options}")
    assert volume_file(limited, "p_new").read_bytes() == DATA


@pytest.mark.release
def test_larger_volume_cannot_enter(limited: Daemon) -> None:
    small = {"config": {"size": "16MiB"}}
    source = {"type": "copy", "pool": POOL_NAME, "name": "big", "project": "free"}
    with pytest.raises(ApiError, match=TOO_LARGE):
        limited.post(f"{VOLUMES}?project=p", {"name": "v", "source": source, **small})
    limited.post(f"{VOLUMES}?project=p", {"name": "v", **small})
    for remote in ("", "self:"):
        with pytest.raises(AssertionError, match=TOO_LARGE):
            lxc(
                limited,
                "free",
                f"storage volume copy {POOL_NAME}/big {remote}{POOL_NAME}/v --target-project p --refresh",
            )
    assert not volume_file(limited, "p_v").exists()


@pytest.mark.release
@pytest.mark.lab_cases()  # The limit applies before a driver is involved.
def test_backup_is_not_decompressed_far_beyond_the_limit(limited: Daemon, tmp_path: Path) -> None:
    create(limited, "p", "c")
    lxc(limited, "p", f"export c {tmp_path}/plain --compression none")
    lxc(limited, "p", "delete c")
    lxc(limited, "p", "project set p restricted=true limits.disk=8MiB")
    (tmp_path / "bomb").write_bytes(gzip.compress((tmp_path / "plain").read_bytes() + bytes(20 * MIB)))
    client = Client.generate(tmp_path / "tenant").trust([limited], ["p"])
    client.lxc(limited, "remote", "add", "corp", limited.address, "--accept-certificate", "--project", "p")
    with pytest.raises(AssertionError, match="unpacks to more than 16"):
        client.lxc(limited, "import", "corp:", f"{tmp_path}/bomb")
    client.lxc(limited, "import", "corp:", f"{tmp_path}/plain")
    limited.delete(client.url)
