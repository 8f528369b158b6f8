"""Custom block volumes, managed with `lxc` through a member that does not store them."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster

pytestmark = pytest.mark.slow

SIZE = 8 << 20


class Disks:
    """The block volumes of a pool. Requests go to m1; the volumes are on m2 by default."""

    def __init__(self, cluster: Cluster, pool: str) -> None:
        self.cluster, self.pool, self.api = cluster, pool, cluster[1]
        self.url = f"/1.0/storage-pools/{pool}/volumes/custom"

    def do(self, verb: str, *arguments: str) -> None:
        self.api.lxc("storage", "volume", verb, self.pool, *arguments)

    def copy(self, source: str, target: str, *arguments: str, member: int = 2) -> str:
        """Copy a volume and return the stderr of `lxc`."""
        places = ("--target", "m2", "--destination-target", f"m{member}")
        copy = ("storage", "volume", "copy", f"{self.pool}/{source}", f"{self.pool}/{target}")
        return self.api.lxc(*copy, *places, *arguments, check=False).stderr.decode()

    def file(self, name: str, member: int = 2) -> Path:
        return self.cluster[member].mounted / f"storage-pools/{self.pool}/custom/default_{name}/root.img"

    def write(self, word: str) -> None:
        """Write a word at the end of the volume `disk`."""
        with self.file("disk").open("r+b") as file:
            file.seek(-10, os.SEEK_END)
            file.write(word.encode().ljust(10))

    def read(self, name: str, member: int = 2) -> tuple[str, int]:
        """Return the non-zero content and the size of a volume."""
        content = self.file(name, member).read_bytes()
        return content.replace(b"\0", b"").decode().strip(), len(content)


@pytest.fixture(scope="module")
def pools(cluster: Cluster) -> Cluster:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=512MiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    return cluster


@pytest.fixture(params=["default", "fast"])
def disks(request: pytest.FixtureRequest, pools: Cluster) -> Iterator[Disks]:
    """A pool with the volume `disk`, which contains "now", and its snapshot, which contains "before"."""
    created = Disks(pools, request.param)
    created.do("create", "disk", "--type=block", f"size={SIZE}", "--target", "m2")
    created.write("before")
    created.do("snapshot", "disk", "before")
    created.write("now")
    yield created
    for member in pools.members:
        for url in (url for url in member.get(created.url) if "/snapshots/" not in url):
            member.delete(url)
        for kind in ("custom", "custom-snapshots"):
            assert list(member.mounted.glob(f"storage-pools/*/{kind}/*")) == []


@pytest.mark.extension("custom_block_volumes")
@pytest.mark.parametrize("member", [2, 3])
@pytest.mark.ci_cases("default-3", "fast-2")
def test_block_volume_copy_keeps_snapshots_and_holes(disks: Disks, member: int) -> None:
    assert disks.copy("disk", "copied", member=member) == ""
    assert disks.read("copied", member) == ("now", SIZE)
    assert disks.file("copied", member).stat().st_blocks * 512 < SIZE / 4
    for path in ("copied", "copied/snapshots/before"):
        assert disks.api.get(f"{disks.url}/{path}")["content_type"] == "block"
    disks.do("restore", "copied", "before")
    assert disks.read("copied", member) == ("before", SIZE)


def test_block_volume_grows_but_never_shrinks(disks: Disks) -> None:
    disks.do("set", "disk", f"size={2 * SIZE}")
    assert disks.read("disk") == ("now", 2 * SIZE)
    with pytest.raises(ApiError, match='Block volumes cannot be shrunk: "disk" has 16777216 bytes'):
        disks.api.patch(f"{disks.url}/disk", {"config": {"size": "1MiB"}})
    with pytest.raises(ApiError, match="volume of 9223372036854775808 bytes is too large"):
        disks.api.patch(f"{disks.url}/disk", {"config": {"size": str((1 << 63) - 1)}})
    disks.do("restore", "disk", "before")
    assert disks.read("disk") == ("before", 2 * SIZE)


@pytest.mark.release
@pytest.mark.parametrize("member", [2, 3])
def test_refresh_copies_grown_block_volume_completely(disks: Disks, member: int) -> None:
    assert disks.copy("disk", "copied", member=member) == ""
    disks.write("")
    disks.do("set", "disk", f"size={2 * SIZE}")
    disks.write("later")
    assert disks.copy("disk", "copied", "--refresh", member=member) == ""
    assert disks.read("copied", member) == ("later", 2 * SIZE)
    assert disks.api.get(f"{disks.url}/copied")["config"]["size"] == str(2 * SIZE)


@pytest.mark.release
@pytest.mark.parametrize("member", [2, 3])
def test_filesystem_volume_cannot_be_refreshed_from_block_volume(disks: Disks, member: int) -> None:
    disks.do("create", "files", "--target", f"m{member}")
    assert "content type differs from the source's (block)" in disks.copy("disk", "files", "--refresh", member=member)
    assert not disks.file("files", member).exists()


@pytest.mark.release
def test_block_volume_larger_than_declared_size_is_rejected(disks: Disks) -> None:
    os.truncate(disks.file("disk"), 2 * SIZE)
    assert "larger than the volume's size of 8388608 bytes" in disks.copy("disk", "copied", member=3)


@pytest.mark.release
def test_block_volume_cannot_be_attached_to_container(disks: Disks) -> None:
    device = {"type": "disk", "pool": disks.pool, "source": "disk", "path": "/srv"}
    with pytest.raises(ApiError, match="Custom block volumes cannot be used on containers"):
        disks.api.post("/1.0/containers?target=m2", {"name": "c", "source": {"type": "none"}, "devices": {"d": device}})
