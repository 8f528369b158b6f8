"""Every way of copying a virtual machine or a block volume keeps its disk sparse and intact, on every driver."""

import os
import shutil
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.harness.copy_site import DRIVERS, POOLS, SIZE_MIB, Site, Way, running_site
from tests.harness.copy_ways import INSTANCE_WAYS, VOLUME_WAYS
from tests.harness.daemons import Daemon, within
from tests.harness.vm_disks import MIB, check_disk, converted, raw_disk, root_image, unified_image, write_at
from tests.harness.vms import configure_host

pytestmark = pytest.mark.slow

BIOS = {"security.csm": "true", "security.secureboot": "false", "limits.memory": "128MiB"}
CARRIER = "init --empty --vm carrier " + " ".join(f"-c {key}={value}" for key, value in BIOS.items())
COUNTER = bytes.fromhex(
    "31c0 8ed8 8ec0"  # Clear DS and ES.
    "ff06007d"  # inc word [boots]
    "66ff06027d"  # again: inc dword [writes]
    "b80103 bb007c b90100 ba8000 cd13"  # Have the BIOS write this sector back.
    "fbf4 ebe9"  # sti; hlt; jmp again
)
"""A boot sector that counts its boots and writes at its own offset 256. It is fast even when emulated twice."""


def for_block_volume(way: Way) -> Way:
    commands = way.commands.replace("init busybox carrier", CARRIER).replace("carrier /d", "carrier")
    return replace(way, commands=commands.replace("move carrier", "move carrier --stateless"))


WAYS = {f"instance-{name}": way for name, way in INSTANCE_WAYS.items() if name != "copy-to-idmap"}
WAYS |= {f"volume-{name}": for_block_volume(way) for name, way in VOLUME_WAYS.items() if name != "offsite-files"}
WAYS["instance-pull-running"] = Way(
    "start original; copy near:original far:copy --stateless; stop -f original", host="far"
)
WAYS["instance-snapshot-running"] = Way(
    "start original; snapshot original hot; stop -f original; copy original/hot copy --target m1; delete original/hot",
    holds="current",
)
IN_CI = ("instance-move-to-member", "instance-refresh-member", "instance-export", "instance-publish")
DRIVER_PATHS = (
    "instance-copy",  # Clones of a disk and its snapshot, which is then restored.
    "instance-move-to-member",  # Native streams between members, or the handover of a shared volume.
    "instance-refresh-member",  # Writes into an existing disk.
    "instance-export",  # Reading the disks of snapshots, and writing a new disk from an archive.
    "volume-copy-to-pool",  # A block volume, which has its own size, between two pools of a host.
)
"""The ways that run on the lab's pools: one for each path that a disk takes through a driver."""


def disk_of(site: Site, kind: str, way: Way, name: str) -> Path:
    host = {"m1": site.near, "m2": site.second, "far": site.far}[way.host]
    if kind == "volume":
        return host.mounted / f"storage-pools/{way.pool}/custom/{way.project}_{name}/root.img"
    return root_image(host, f"{way.project}_{name}".removeprefix("default_"), way.pool)


@pytest.fixture(scope="module", params=DRIVERS)
def site(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Site]:
    """A site with the originals. The files `old` and `current` in `directory` have the expected contents."""
    with running_site(request.param, directory, image) as site:
        near = site.near
        for host in (near, site.second, site.far):
            configure_host(host)
        old = raw_disk(directory / "old", SIZE_MIB * MIB)
        fingerprint = near.call("POST", "/1.0/images", unified_image(converted(old)))["metadata"]["fingerprint"]
        root = {"type": "disk", "path": "/", "pool": "main", "size": f"{SIZE_MIB}MiB"}
        body = {"name": "original", "source": {"type": "image", "fingerprint": fingerprint}, "config": BIOS}
        near.post("/1.0/virtual-machines?target=m1", body | {"devices": {"root": root}})
        near.lxc("snapshot", "original", "old")
        near.lxc("storage", "volume", "import", "main", str(converted(old)), "original")
        near.lxc("storage", "volume", "snapshot", "main", "original", "old")
        shutil.copy(old, directory / "current")
        for disk in (
            directory / "current",
            *(disk_of(site, kind, Way(""), "original") for kind in ("instance", "volume")),
        ):
            write_at(disk, MIB, bytes(MIB // 4))
            write_at(disk, 9 * MIB + 1, b"changed" * 50_000)
        yield site


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.release) for name in WAYS]
)
@pytest.mark.lab_cases(*(f"*-{name}" for name in DRIVER_PATHS))
def test_disk_and_its_restored_snapshot_match_the_original(
    site: Site, name: str, directory: Path, tmp_path: Path
) -> None:
    way = WAYS[name]
    kind = name.partition("-")[0]
    site.follow(way, kind, tmp_path / "export")
    server = site.server(way)
    disk = disk_of(site, kind, way, "copy")
    check_disk(disk, directory / ("old" if way.holds == "old" else "current"))
    url = f"{POOLS}/{way.pool}/volumes/custom/copy" if kind == "volume" else "/1.0/instances/copy"
    listed = server.get(f"{url}/snapshots?project={way.project}")
    snapshots = [one for one in listed if "/before-restore-" not in one]  # What a restore has overwritten.
    assert len(snapshots) == (1 if way.holds == "both" else 0)
    if snapshots:
        server.put(f"{url}?project={way.project}", {"restore": "old"})
        check_disk(disk, directory / "old")
    record = server.get(f"{url}?project={way.project}")
    assert record["content_type"] == "block" if kind == "volume" else record["type"] == "virtual-machine"
    assert not [key for key in record["config"] if "idmap" in key]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["instance", "volume"])
@pytest.mark.lab_cases("*-instance")  # A driver grows both kinds of disk in the same way.
def test_grown_disk_can_be_filled(site: Site, kind: str, tmp_path: Path) -> None:
    way = WAYS[f"{kind}-copy"]
    site.follow(way, kind, tmp_path)
    command = "config device set copy root" if kind == "instance" else "storage volume set main copy"
    site.near.lxc(*command.split(), "size=440MiB")
    disk = disk_of(site, kind, way, "copy")
    assert disk.stat().st_size == 440 * MIB
    block = os.urandom(MIB)
    with disk.open("r+b") as file:
        file.writelines([block] * 440)
        os.fsync(file)


@pytest.mark.release
def test_writing_guest_is_snapshotted_moved_live_and_restored(site: Site, tmp_path: Path) -> None:
    def counts(member: Daemon) -> tuple[int, int]:
        with root_image(member, "copy", "main").open("rb", buffering=0) as disk:
            return struct.unpack_from("<HI", disk.read(512), 256)

    def boots_after_next_write(member: Daemon, at_least: int) -> int:
        writes = counts(member)[1]
        assert writes >= at_least
        within(120, "the guest writes", lambda: counts(member)[1] > writes)
        return counts(member)[0]

    site.follow(WAYS["instance-copy-without-snapshots"], "instance", tmp_path)
    write_at(root_image(site.near, "copy", "main"), 0, COUNTER)
    for member in (site.near, site.second):  # This guest could not release a backend's device.
        member.patch("/1.0", {"config": {"instances.vm.vsock_backend": ""}})
    # The low weight leaves the lab's only CPU to the daemons, which must not miss their heartbeats.
    site.near.lxc("config", "set", "copy", "migration.stateful=true", "limits.cpu.allowance=10%")
    site.near.lxc("config", "device", "set", "copy", "root", "size.state=256MiB")
    site.near.lxc("start", "copy")
    assert boots_after_next_write(site.near, 0) == 1
    before_snapshot = counts(site.near)[1]
    site.near.lxc("snapshot", "copy", "hot")
    before_move = counts(site.near)[1]
    site.near.lxc("move", "copy", "--target=m2")
    assert boots_after_next_write(site.second, before_move) == 1
    site.near.lxc("stop", "--force", "copy")
    site.near.lxc("restore", "copy", "hot")
    assert counts(site.second)[1] <= before_move
    site.near.lxc("start", "copy")
    assert boots_after_next_write(site.second, before_snapshot) == 2
