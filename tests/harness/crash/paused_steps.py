"""Pause or fail chosen steps of container operations in a daemon."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.daemons import Cluster, Daemon

PAUSING_LAUNCHER = """
import errno, os, pathlib, trio
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.dir import driver
from lxdnode.node import cli
from lxdnode.node.instances.root_volume import RootVolumes
from lxdnode.node.instances.lifecycle import Lifecycle
from lxdnode.node.instances.running import idmap_shift
from lxdnode.node.images.images import Images
from lxdnode.node.storage.instance_volumes import Storage
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.storage.wal import WriteAheadLog
def flag_of(step):
    return pathlib.Path(os.environ["LXD_DIR"] + "." + step)
def lasting(step, work):
    async def held(*arguments, **named):
        flag = flag_of(step)
        if flag.exists() and not flag.read_text():
            flag.write_text("held")
            while flag.exists():
                await trio.sleep(0.02)
        return await work(*arguments, **named)
    return held
def closed(step, work):
    async def held(*arguments):
        while flag_of(step).exists():
            await trio.sleep(0.02)
        return await work(*arguments)
    return held
def stalling(work):
    return lambda *arguments: flag_of("stall").exists() or work(*arguments)
def filling(work):
    def write(self, batch):
        if batch.data and flag_of("full").exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        work(self, batch)
    return write
def silent(work):
    async def failing(*arguments):
        flag = flag_of("silent")
        if not flag.exists() or not flag.read_text():
            await work(*arguments)
        if flag.exists():
            flag.write_text("one was renamed")
            raise DriverError("timed out")
    return failing
driver.Dir.rename_volume = silent(driver.Dir.rename_volume)
driver.Dir._clean_up_parent = lasting("renamed", driver.Dir._clean_up_parent)
Storage.start = closed("mount", Storage.start)
Storage.recover = lasting("finish", Storage.recover)
RootVolumes.remove_all = lasting("remove", RootVolumes.remove_all)
Images._transact = lasting("image", Images._transact)
Images.reconcile = closed("purge", Images.reconcile)
driver.Dir.delete_volume = closed("purge", driver.Dir.delete_volume)
Storage.remove_from_host = closed("purge", Storage.remove_from_host)
Lifecycle._delete = lasting("condemn", Lifecycle._delete)
can_map = idmap_shift.supports_idmapped_mount
idmap_shift.supports_idmapped_mount = lambda path: not flag_of("shifts").exists() and can_map(path)
RawNode._sync = stalling(RawNode._sync)
WriteAheadLog.write = filling(WriteAheadLog.write)
Directory.free = property(lambda self, free=Directory.free.fget: 0 if flag_of("full").exists() else free(self))
cli.main()
"""


@contextmanager
def at(member: Daemon, step: str) -> Iterator[Path]:
    """Pause or fail a step during the block. The yielded file is non-empty once the step is reached."""
    (flag := Path(f"{member.directory}.{step}")).touch()
    try:
        yield flag
    finally:
        flag.unlink()


def mark(member: Daemon, name: str) -> Path:
    return member.mounted / "storage-pools/default" / ("snapshots" if "/" in name else "containers") / name / "mark"


def make(member: Daemon, name: str) -> None:
    """Create a container with a marker file and the snapshot `s`."""
    member.post(f"/1.0/containers?target={member.name}", {"name": name, "source": {"type": "none"}})
    mark(member, name).write_text(name)
    member.post(f"/1.0/containers/{name}/snapshots", {"name": "s"})


def follower(three: Cluster) -> Daemon:
    leader = three.leader()
    return next(member for member in three.members if member is not leader)
