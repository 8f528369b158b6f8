"""Recovery of ZFS and LVM pools that LXD 5.0.2 or another server wrote. Requires the kernel of scripts/lab."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.block import loop_device
from tests.harness.daemons import ApiError, Cluster, Daemon, processes_of, within
from tests.harness.lxd import Lxd, find_lxd
from tests.harness.namespaces import run
from tests.harness.pool_recovery import (
    INSTANCES,
    POOLS,
    adopt,
    change_and_snapshot,
    check_and_restore,
    delete_all,
    note,
    set_state,
)
from tests.harness.pools import create
from tests.harness.refresh import write
from tests.harness.requirements import require_thin_pools, require_zfs
from tests.harness.servers import PREFIX, _import_image

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1500)]

SHOP = {"name": "shop", "config": {"features.images": "false", "features.profiles": "false"}}
_WRAPPER = """#!/bin/sh
[ ! -e {trigger} ] || case "{name} $*" in *"$(cat {trigger})"*) echo injected failure >&2; exit 1;; esac
exec {program} "$@"
"""


@pytest.fixture(scope="module", params=["zfs", "lvm"])
def driver(request: pytest.FixtureRequest) -> str:
    {"zfs": require_zfs, "lvm": require_thin_pools}[request.param]()
    return str(request.param)


@pytest.fixture(scope="module")
def ours(driver: str, directory: Path) -> Iterator[Daemon]:
    """The recovering server. Its storage commands fail if they contain the text in its file `trigger`."""
    created, wrappers = Cluster(directory / driver, 1, PREFIX + "v"), directory / f"{driver}-bin"
    wrappers.mkdir()
    for name in ("mount", {"zfs": "zfs", "lvm": "lvrename"}[driver]):
        trigger = created[1].directory / "trigger"
        (wrappers / name).write_text(_WRAPPER.format(trigger=trigger, name=name, program=shutil.which(name)))
        (wrappers / name).chmod(0o755)
    created[1].extra["PATH"] = f"{wrappers}:{os.environ['PATH']}"
    try:
        yield created.start()[1]
    finally:
        created.stop()


@pytest.fixture
def lost(driver: str, directory: Path) -> Iterator[Daemon]:
    created = Cluster(directory / f"{driver}-lost", 1, PREFIX + "w")
    try:
        yield created.start()[1]
    finally:
        created.stop()


@pytest.fixture
def lxd(driver: str, directory: Path) -> Iterator[Lxd]:
    if find_lxd() is None:
        pytest.skip("LXD is not installed")
    created = Lxd(directory / f"{driver}-lxd", shares_ipc=True)
    try:
        yield created.start()
    finally:
        created.stop()


def create_pool(server: Daemon, driver: str, config: dict[str, str]) -> None:
    server.call("POST", POOLS, {"name": "new", "driver": driver, "config": config}, timeout=120)


def listing(driver: str, source: str, field: str) -> list[str]:
    """Return one property of all datasets or logical volumes."""
    command = ("zfs", "list", "-Hr", "-o") if driver == "zfs" else ("lvs", "--noheadings", "-o")
    return run(*command, field, source).split()


def is_description(text: str) -> bool:
    """Return whether a ZFS property is set, or the tags of a logical volume include a description."""
    return "lxd-node:description=" in text if "lxd-node:" in text else text != "-"


def test_pool_of_lxd_is_recovered(driver: str, ours: Daemon, lxd: Lxd, image: bytes) -> None:
    old, config = "lxdn-old", {"source.recover": "true"}
    keys = {"zfs.pool_name": old} if driver == "zfs" else {"lvm.vg_name": old, "volume.size": "64MiB"}
    create_pool(lxd, driver, keys | {"size": "1GiB"})
    fingerprint = _import_image(lxd, image)
    create(lxd, "new", "origin", fingerprint)
    write(lxd, "origin", "inherited", b"kept")
    for server in (lxd, ours):
        server.post("/1.0/projects", SHOP)
    source = {"type": "copy", "source": "origin", "project": "default"}
    lxd.post(INSTANCES, {"name": "web-1", "source": source})
    lxd.post(f"{INSTANCES}?project=shop", {"name": "db", "source": source})
    lxd.delete(f"{INSTANCES}/origin")  # On ZFS, it remains in deleted/.
    lxd.post(f"{POOLS}/new/volumes/custom", {"name": "my-data"})
    disk = {"type": "disk", "pool": "new", "source": "my-data", "path": "/srv"}
    lxd.patch(f"{INSTANCES}/web-1", {"devices": {"data": disk}})
    set_state(lxd, "start")
    change_and_snapshot(lxd, "new", note(lxd, "new"))
    (ours.directory / "disks").mkdir(exist_ok=True)
    (lxd.directory / "disks/new.img").rename(ours.directory / "disks/new.img")
    with pytest.raises(ApiError, match="is in use"):
        create_pool(ours, driver, config)
    set_state(lxd, "stop")
    lxd.kill()

    with pytest.raises(ApiError, match=r"set source\.recover=true"):
        create_pool(ours, driver, {"size": "64MiB"})
    for command in ("rename", "-t tmpfs"):
        (ours.directory / "trigger").write_text(command)
        with pytest.raises(ApiError, match="injected failure"):
            create_pool(ours, driver, config)
    (ours.directory / "trigger").unlink()
    create_pool(ours, driver, config)
    adopt(ours)

    check_and_restore(ours)
    set_state(ours, "start")
    assert ours.lxc("exec", "-T", "web-1", "--", "stat", "-c", "%u", "/root/note", "/srv").stdout == b"0\n0\n"
    set_state(ours, "stop")
    assert ours.request("GET", f"{INSTANCES}/db/files?project=shop&path=/root/inherited")[2] == b"kept"
    assert not [name for name in listing(driver, old, "name") if "deleted" in name]
    create(ours, "new", "fresh", _import_image(ours, image))  # Replaces LXD's volume of this image.
    ours.delete(f"{INSTANCES}/fresh")
    ours.delete(f"{INSTANCES}/db?project=shop")
    delete_all(ours)


def test_pool_of_another_server_is_recovered(
    driver: str, ours: Daemon, lost: Daemon, image: bytes, tmp_path: Path
) -> None:
    with loop_device(tmp_path) as device, ExitStack() as cleanup:
        if driver == "zfs":
            source, field, config = "lxdn-disk/pool", "lxd-node:description", {}
            run("zpool", "create", "-m", "none", "lxdn-disk", device)
            cleanup.callback(run, "zpool", "destroy", "lxdn-disk", check=False)
        else:
            source, field, config = "lxdn-disk", "lv_tags", {"lvm.thinpool_name": "thin", "volume.size": "64MiB"}
            run("vgcreate", source, device)
            cleanup.callback(run, "vgremove", "--force", "--yes", source, check=False)
        lost.post(POOLS, {"name": "old", "driver": driver, "config": config | {"source": source}})
        recover = {"source": source, "source.recover": "true"}
        with pytest.raises(ApiError, match="in use by the storage pool mounted at"):
            create_pool(ours, driver, recover)
        create(lost, "old", "web-1", _import_image(lost, image))
        lost.post(f"{POOLS}/old/volumes/custom", {"name": "my-data", "config": {"user.note": "volume"}})
        change_and_snapshot(lost, "old", note(lost, "old"))
        backup = lost.mounted / "storage-pools/old/containers/web-1/backup.yaml"
        within(30, "backup.yaml", lambda: "user.note: later" in backup.read_text())
        within(30, "the descriptions", lambda: sum(map(is_description, listing(driver, source, field))) == 2)
        lost.kill()
        lost.clean_up()

        within(30, "the processes of the lost server have exited", lambda: not processes_of(lost.directory))
        create_pool(ours, driver, recover)
        adopt(ours)
        assert ours.get(f"{POOLS}/new/volumes/custom/my-data")["config"]["user.note"] == "volume"
        lost.start().wait_ready()
        within(30, "the former owner gives up the pool", lambda: "taken" in lost.output())
        assert not note(lost, "old").exists()
        lost.stop()
        check_and_restore(ours)
        delete_all(ours)
