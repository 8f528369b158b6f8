"""Snapshots and off-site backups of running virtual machines show one moment, and read only what has changed."""

import json
import os
import random
import shutil
import signal
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.harness import offsite
from tests.harness.copy_site import DRIVERS, Site, running_site
from tests.harness.daemons import Daemon, within
from tests.harness.disk_model import MONITOR, DiskModel, bytes_read, restore_by_hand
from tests.harness.programs import patched_daemon
from tests.harness.programs.vm_phases import held_at, hold_phases
from tests.harness.vm_disks import MIB, converted, raw_disk, root_image, write_at
from tests.harness.vms import configure_host

pytestmark = pytest.mark.slow

SIZE = 64 * MIB
TREES = {"root": "instance", "data": "volume-data"}
CONFIG = {
    "security.csm": "true",
    "security.secureboot": "false",
    "limits.memory": "128MiB",
    "migration.stateful": "true",
    "raw.qemu": MONITOR,
}
BACK_UP = ("query", "--wait", "-X", "POST", offsite.BACKUPS, "-d", json.dumps({"name": "v"}))


@dataclass
class Machine:
    """The running machine `v` with the block volume `data`, and the contents of its disks in each backup."""

    site: Site
    vault: Path
    model: DiskModel
    saved: dict[str, dict[str, bytes]] = field(default_factory=dict)

    @property
    def host(self) -> Daemon:
        return self.site.near if self.state("location") == "m1" else self.site.second

    def state(self, key: str) -> Any:
        return self.site.near.get("/1.0/instances/v")[key]

    def lxc(self, command: str) -> None:
        self.site.near.lxc(*command.split())

    def write(self) -> None:
        self.model.write(10, SIZE // 1000 // 4096 * 4096)

    def back_up(self) -> bool:
        """Make a backup, and return whether it has read less than a quarter of each disk."""
        self.site.near.lxc(*BACK_UP)
        return self.record(self.model.contents)

    def record(self, contents: dict[str, bytes]) -> bool:
        id = offsite.backups_of(self.site.near, "v")[0]["id"]
        assert id not in self.saved
        self.saved[id] = dict(contents)
        (is_incremental,) = {bytes_read(self.vault, id, tree) < SIZE // 4 for tree in TREES.values()}
        return is_incremental

    def held_backup(self) -> AbstractContextManager[Any]:
        """Hold a backup after its moment, and before it reads a disk."""
        phase = "copy" if self.site.driver in ("dir", "prjquota") else "upload"
        return held_at(self.host, phase, self.site.near, *BACK_UP)

    def check_backups(self, directory: Path) -> None:
        for id, contents in self.saved.items():
            for device, tree in TREES.items():
                is_equal = restore_by_hand(self.vault, id, tree, directory / "by-hand") == contents[device]
                assert is_equal, (list(self.saved).index(id), device)
                shutil.rmtree(directory / "by-hand")

    def check_disks(self) -> None:
        data = self.host.mounted / "storage-pools/main/custom/default_data/root.img"
        for device, disk in (("root", root_image(self.host, "v", "main")), ("data", data)):
            is_equal = disk.read_bytes() == self.model.contents[device]
            assert is_equal, device


@pytest.fixture(scope="module", params=DRIVERS)
def site(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Site]:
    with running_site(request.param, directory, image, patched_daemon(hold_phases)) as site:
        for member in (site.near, site.second):
            configure_host(member)
            member.patch("/1.0", {"config": {"instances.vm.vsock_backend": ""}})  # This guest releases no device.
        yield site


@pytest.fixture
def machine(site: Site, tmp_path: Path) -> Iterator[Machine]:
    near = site.near
    disk = raw_disk(tmp_path / "disk", SIZE)
    write_at(disk, 8 * MIB, random.Random(1).randbytes(MIB) * 24)
    vault = offsite.add_target(near, "vault", tmp_path / "vault", **{"keep.last": "100"})
    near.lxc("storage", "volume", "import", "main", str(converted(disk)), "data", "--target=m1")
    root = {"type": "disk", "path": "/", "pool": "main", "size": str(SIZE), "size.state": "128MiB"}
    devices = {"root": root, "data": {"type": "disk", "pool": "main", "source": "data"}}
    body = {"name": "v", "source": {"type": "none"}, "config": CONFIG, "devices": devices}
    near.post("/1.0/virtual-machines?target=m1", body)
    write_at(root_image(near, "v", "main"), 0, disk.read_bytes()[: 40 * MIB])
    near.lxc("start", "v")
    contents = {"root": root_image(near, "v", "main").read_bytes(), "data": disk.read_bytes()}
    yield Machine(site, vault, DiskModel(near, "v", contents))
    site.delete_all()
    near.delete(f"{offsite.TARGETS}/vault")


@pytest.mark.ci_cases("dir")
@pytest.mark.lab_cases("zfs", "lvm")
def test_each_backup_restores_to_the_disks_of_its_moment(machine: Machine, tmp_path: Path) -> None:
    assert not machine.back_up()
    machine.write()
    before = dict(machine.model.contents)
    with machine.held_backup() as command:
        machine.model.write(30, MIB)
    assert command.result().returncode == 0
    assert machine.record(before)
    machine.back_up()

    machine.write()
    with machine.held_backup():
        machine.write()
        machine.host.kill()
    machine.site.near.start().wait_ready()
    machine.back_up()
    machine.lxc("snapshot v old")
    root = machine.model.contents["root"]
    machine.write()
    assert machine.back_up()

    machine.write()
    machine.lxc("restore v old")
    machine.model.contents["root"] = root
    machine.check_disks()
    assert not machine.back_up()

    machine.write()
    machine.lxc("move v --target m2")
    machine.write()
    assert not machine.back_up()

    machine.write()
    os.kill(machine.model.pid, signal.SIGKILL)
    within(60, "the machine has stopped", lambda: machine.state("status") == "Stopped")
    assert not machine.back_up()
    machine.lxc("start v")
    machine.write()
    assert not machine.back_up()
    machine.check_backups(tmp_path)

    machine.lxc("stop --force v")
    id = list(machine.saved)[1]
    offsite.backup(machine.site.near, "restore", "v", "--backup", id, "--replace", "--yes")
    machine.model.contents = machine.saved[id]
    machine.check_disks()


@pytest.mark.ci_cases("dir")
@pytest.mark.lab_cases()
def test_snapshot_shows_the_disk_from_before_its_copy(machine: Machine) -> None:
    if machine.site.driver != "dir":
        pytest.skip("not applicable: the pool clones the disk")
    before = machine.model.contents["root"]
    with held_at(machine.host, "copy", machine.site.near, "snapshot", "v", "hot") as command:
        assert machine.site.near.get("/1.0/instances/v/state")["status"] == "Running"
        machine.model.write(30, MIB)
    assert command.result().returncode == 0
    snapshot = machine.host.mounted / "storage-pools/main/snapshots/v/hot/root.img"
    is_equal = snapshot.read_bytes() == before
    assert is_equal
    assert snapshot.stat().st_blocks * 512 < 41 * MIB
    machine.check_disks()


@pytest.mark.release
@pytest.mark.lab_cases()
@pytest.mark.parametrize("event", ["stop", "detach", "snapshot", "save", "resize"])
def test_backup_survives_a_change_during_its_copy(machine: Machine, event: str, tmp_path: Path) -> None:
    machine.back_up()
    machine.write()
    with machine.held_backup() as command:
        if event == "stop":
            os.kill(machine.model.pid, signal.SIGKILL)
        elif event == "detach":
            machine.lxc("config device remove v data")
            machine.lxc("config device add v data disk pool=main source=data")
        elif event == "snapshot":
            machine.lxc("snapshot v meanwhile")
        elif event == "save":
            machine.lxc("config device set v root size.state=256MiB")
            machine.lxc("snapshot v meanwhile --stateful")
        else:
            machine.lxc(f"config device set v root size={2 * SIZE}")
    assert command.result().returncode == 0, command.result()
    id = offsite.backups_of(machine.site.near, "v")[0]["id"]
    for device, tree in TREES.items():
        disk = restore_by_hand(machine.vault, id, tree, tmp_path / tree)
        is_equal = disk.rstrip(b"\0") == machine.model.contents[device].rstrip(b"\0")
        assert is_equal, device


@pytest.mark.release
@pytest.mark.lab_cases()
@pytest.mark.parametrize("loss", ["snapshot", "data"])
def test_backup_is_complete_although_the_previous_one_is_not(machine: Machine, loss: str, tmp_path: Path) -> None:
    machine.back_up()
    if loss == "snapshot":
        listed = json.loads(offsite.restic(machine.vault, "snapshots", "--json", "--tag=part=disk-instance"))
        offsite.restic(machine.vault, "forget", listed[0]["id"])
    else:
        max(machine.vault.glob("data/*/*"), key=lambda pack: pack.stat().st_size).unlink()
        offsite.restic(machine.vault, "rebuild-index")
    machine.saved.clear()
    machine.write()
    assert not machine.back_up()
    machine.check_backups(tmp_path)
