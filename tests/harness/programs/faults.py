"""Patches that make a daemon's work on containers, images and its disk wait or fail."""

import dataclasses
import fcntl
import os
import socket
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import unpack
from lxdnode.drivers.linux import blocking_io, netlink
from lxdnode.drivers.linux.idmap import supports_idmapped_mount
from lxdnode.drivers.storage import archive
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.btrfs import streams
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.node.errors import Unavailable
from lxdnode.node.exports.manager import Backups
from lxdnode.node.failover.handover import Releases
from lxdnode.node.failover.planned_moves import PlannedMoves
from lxdnode.node.failover.standby import Standby
from lxdnode.node.images import auto_update
from lxdnode.node.images.images import Images
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.driver import idmap_shift
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running import preflight, status_writer
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusReport, StatusWriter
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.machinery import garbage_collector
from lxdnode.node.machinery.sagas import Sagas
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.moves.target import MoveTarget
from lxdnode.node.networks.repairs import NetworkRepairer
from lxdnode.node.offsite_backups.restore import Restores
from lxdnode.node.projects import trash
from lxdnode.node.reconcile import schedules
from lxdnode.node.records.instances import STOPPED, expand
from lxdnode.node.records.storage import Pool
from lxdnode.node.snapshots import scheduler
from lxdnode.node.state import Node
from lxdnode.node.storage import volume_scheduler
from lxdnode.node.storage.instance_snapshots import SnapshotVolumes
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.shared_pools import SharedPools
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View
from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.log import Batch
from lxdnode.raft.storage.wal import WriteAheadLog
from tests.harness.programs.steps import (
    POLL_INTERVAL,
    after,
    before,
    delayed,
    disk_full,
    flag,
    held,
    held_once,
    wait_while,
)


def hold_steps() -> None:
    """Provide the flags of tests/harness/crash/paused_steps.py."""
    rename = Dir.rename_volume

    async def rename_and_time_out(*args: Any, **kwargs: Any) -> None:
        silent = flag("silent")
        if not silent.exists() or not silent.read_text():
            await rename(*args, **kwargs)
        if silent.exists():
            silent.write_text("one was renamed")
            raise DriverError("timed out")

    def can_map(path: Path) -> bool:
        return not flag("shifts").exists() and supports_idmapped_mount(path)

    Dir.rename_volume = rename_and_time_out
    Dir._clean_up_parent = held_once(Dir._clean_up_parent, "renamed")
    Storage.start = held(Storage.start, "mount")
    Storage.recover = held_once(Storage.recover, "finish")
    RootVolumes.remove_all = held_once(RootVolumes.remove_all, "remove")
    Images._transact = held_once(Images._transact, "image")
    Images.reconcile = held(Images.reconcile, "purge")
    Dir.delete_volume = held(Dir.delete_volume, "purge")
    Storage.remove_from_host = held(Storage.remove_from_host, "purge")
    Lifecycle._delete = held_once(Lifecycle._delete, "condemn")
    patch.object(idmap_shift, supports_idmapped_mount.__name__, can_map).start()
    _stall_or_fill_log()


def hold_after_tar() -> None:
    """Provide the flag `tar` for `paused_steps.at`: an image or a backup is unpacked or packed, but not recorded."""
    hold = held_once(trio.lowlevel.checkpoint, "tar")
    unpack.extract = after(unpack.extract, lambda *_args: hold())
    archive.unpack = after(archive.unpack, lambda *_args: hold())
    Backups._write = after(Backups._write, lambda *_args: hold())


def hold_volume_restores() -> None:
    """Provide flags for `paused_steps.at` before and after a restore is decided, and between its two commits."""
    Restores._mark = held_once(Restores._mark, "staged")
    VolumeSnapshots.decide_restore = held_once(VolumeSnapshots.decide_restore, "decided")
    VolumeSnapshots.clean_up = held_once(VolumeSnapshots.clean_up, "replace")


def hold_moves() -> None:
    """Provide flags for `paused_steps.at` on the target of a move: in a pass, and before and after its commit.

    On the source, `send` holds a combined move before its last step, `undo` one whose step has failed, and `release` a
    failover before it stops anything. On a standby, `replica` holds a transfer.
    """
    MoveSource.send = held_once(MoveSource.send, "send")
    Sagas._conclude = held_once(Sagas._conclude, "undo")
    Releases.release = held_once(Releases.release, "release")
    Standby._fetch = held_once(Standby._fetch, "replica")
    MoveTarget._fetch_custom_volumes = held_once(MoveTarget._fetch_custom_volumes, "copy")
    MoveTarget._commit_move = held_once(MoveTarget._commit_move, "commit")
    PlannedMoves.arrived = held_once(PlannedMoves.arrived, "arrived")
    _lag_behind()


def _lag_behind() -> None:
    """With the flag `lag`, show the database as it was. With `late`, miss the short deadline of each read barrier."""
    view = Store.view
    barrier = Store.barrier
    frozen: list[View] = []

    def lagging_view(self: Store) -> View:
        if not (frozen and flag("lag").exists()):
            frozen[:] = [view(self)]
        return frozen[0]

    async def late_barrier(self: Store) -> int | None:
        index = await barrier(self)
        return self.log.state.index if flag("late").exists() else index

    Store.view = lagging_view
    Store.barrier = late_barrier


def _stall_or_fill_log() -> None:
    sync = RawNode._sync
    write = WriteAheadLog.write
    free = vars(Directory)["free"].fget

    def sync_unless_stalled(*args: Any, **kwargs: Any) -> Any:
        return True if flag("stall").exists() else sync(*args, **kwargs)

    def write_unless_full(self: WriteAheadLog, batch: Batch) -> None:
        if batch.data and flag("full").exists():
            raise disk_full()
        write(self, batch)

    RawNode._sync = sync_unless_stalled
    WriteAheadLog.write = write_unless_full
    patch.object(Directory, "free", property(lambda self: 0 if flag("full").exists() else free(self))).start()


def hold_syncs() -> None:
    """Block `fdatasync` while the flag `slow` exists."""
    sync = os.fdatasync

    def slow(descriptor: Any) -> None:
        while flag("slow").exists():
            time.sleep(POLL_INTERVAL)
        sync(descriptor)

    patch.object(os, "fdatasync", slow).start()


def hold_transactions() -> None:
    """Provide the flags of tests/harness/crash/quorum_loss.py, and refuse containers that have `user.refused`."""
    transact = Store.transact

    async def hold(*args: Any, **kwargs: Any) -> Any:
        if flag("hold").exists():
            first, *later = flag("hold").read_text().split("\n")
            if kwargs["request"].startswith(first):
                flag("hold").write_text("\n".join(later or ["held"]))
                if not later:
                    await wait_while("hold")
        return await transact(*args, **kwargs)

    async def refuse(node: Node, runner: object, id: str) -> None:
        if "user.refused" in expand(node.store.view(), id).config:
            raise DriverError("the host refuses")

    async def remove(self: SharedPools, pool: Pool, trashed: object) -> None:
        print("what it stood on is removed:", pool.name, flush=True)

    hold_syncs()
    Store.transact = hold
    preflight.check_next_start = refuse
    SharedPools.remove = remove


def fail_log_writes() -> None:
    """Fail log writes at once, as btrfs does, while the file `ballast` exists. On tmpfs some more would fit."""
    write = WriteAheadLog.write

    def write_unless_full(self: WriteAheadLog, batch: Batch) -> None:
        if Path(os.environ["LXD_DIR"], "ballast").exists():
            raise disk_full()
        write(self, batch)

    WriteAheadLog.write = write_unless_full


def hold_volume_directories() -> None:
    """Wait before a volume is created or removed while the flag `hold` exists, and set the flag `holds`."""

    async def hold(*_args: object) -> None:
        while flag("hold").exists():
            flag("holds").touch()
            await trio.sleep(POLL_INTERVAL)

    Dir._make = before(Dir._make, hold)
    Dir._remove = before(Dir._remove, hold)


def hold_after_rename() -> None:
    """Wait after a volume's rename while the flag `renamed` exists."""
    Dir.rename_volume = after(Dir.rename_volume, lambda *_args: wait_while("renamed"))


def hold_or_fail_snapshot_renames() -> None:
    """Between the renames of a container's snapshot and its volume, wait for the flag `renamed`, or fail for `fail`."""

    async def hook(_driver: Dir, volume: Volume, *_args: object) -> None:
        if volume.kind is Kind.CONTAINER and flag("fail").exists():
            raise DriverError("the volume is busy")
        if volume.kind is Kind.CONTAINER and flag("renamed").exists():
            flag("renamed").write_text("held")
            await wait_while("renamed")

    Dir.rename_volume = before(Dir.rename_volume, hook)


def keep_few_trash_entries() -> None:
    """Let a restricted project keep two entries, and provide the flags of `hold_or_fail_snapshot_renames`."""
    trash.RESTRICTED_ENTRIES = 2
    hold_or_fail_snapshot_renames()


def hold_after_name_is_free() -> None:
    """Wait after a volume's deletion or rename while a flag has its former name."""

    async def hold(_driver: Dir, volume: Volume, *_args: object) -> None:
        print("done with", volume.name, flush=True)
        await wait_while(volume.name)

    Dir.delete_volume = after(Dir.delete_volume, hold)
    Dir.rename_volume = after(Dir.rename_volume, hold)


def hold_with_reserved_name() -> None:
    """Provide flags for the steps during which a name is reserved."""
    streams.receive = held_once(streams.receive, "receive")
    Storage.rename_instance = held_once(Storage.rename_instance, "rename")
    RootVolumes._fill = held_once(RootVolumes._fill, "fill")
    SnapshotVolumes.rename = held_once(SnapshotVolumes.rename, "snapshot")


def hold_image_transactions() -> None:
    """Expire cached images at once, and hold the transaction "VERB image ..." while the flag VERB exists."""
    transact = Store.transact

    async def hold(*args: Any, **kwargs: Any) -> Any:
        request = kwargs["request"]
        verb = request.partition(" image ")[0]
        if not flag(verb).exists():
            return await transact(*args, **kwargs)
        print("waits:", request, flush=True)
        await wait_while(verb)
        try:
            return await transact(*args, **kwargs)
        finally:
            print("ended:", request, flush=True)

    auto_update._DAY = 0.001
    auto_update._MAX_CHECK_INTERVAL = 0
    Store.transact = hold


def shift_and_report_late() -> None:
    """Shift files instead of mapping mounts, and retry status reports rarely."""
    patch.object(idmap_shift, supports_idmapped_mount.__name__, lambda path: False).start()
    status_writer._REPORT = dataclasses.replace(status_writer._REPORT, first_retry=6.0)


def queue_reports_late() -> None:
    """Prolong the end of a start without quorum, during which the container already shows as running."""
    StatusWriter.enqueue = delayed(StatusWriter.enqueue, 1)


def hold_reports() -> None:
    """Provide the flag `report`, which holds the next report of an instance's state."""
    StatusWriter.report = held_once(StatusWriter.report, "report")


def refuse_updates_slowly() -> None:
    """Refuse a container's update after some seconds. Its stop is not recorded until the update has begun."""
    updating: set[str] = set()

    async def postpone(_writer: StatusWriter, id: str, report: StatusReport) -> None:
        if report.state == STOPPED and id not in updating:
            raise Unavailable("no quorum")

    async def refuse(node: Node, runner: object, id: str) -> None:
        updating.add(id)
        await trio.sleep(3)
        raise DriverError("the host refuses")

    StatusWriter._commit = before(StatusWriter._commit, postpone)
    status_writer._REPORT = dataclasses.replace(status_writer._REPORT, first_retry=0.2)
    preflight.check_next_start = refuse


def control_snapshot_schedules(clock: str, crash: str) -> None:
    """Schedule by the modification time of the file `clock`, and exit during a snapshot if the file `crash` exists."""
    mark_created = snapshot_db.mark_created

    def crash_or_mark(*args: Any, **kwargs: Any) -> None:
        if Path(crash).exists():
            Path(crash).unlink()
            os._exit(1)
        mark_created(*args, **kwargs)

    for module in (scheduler, volume_scheduler, schedules):
        patch.object(module, "time", SimpleNamespace(time=lambda: Path(clock).stat().st_mtime)).start()
    schedules._MAX_SLEEP = 0.05
    schedules._MIN_SCAN_INTERVAL = 0.05
    snapshot_db.mark_created = crash_or_mark


def limit_blocking_io(seconds: float) -> None:
    """Give up sooner on files that block."""
    blocking_io._TIMEOUT = seconds


def hold_cgroup_access(gate: str) -> None:
    """Block access to containers' cgroups while the file `gate` is locked."""

    def wait(event: str, args: tuple[object, ...]) -> None:
        if event == "open" and "lxd-node.payload." in str(args[0]):
            with open(gate) as file:
                fcntl.flock(file, fcntl.LOCK_SH)

    limit_blocking_io(3)
    sys.addaudithook(wait)


def break_ingress_filter(interface: str) -> None:
    """Consume the flag `fault` at an interface's filter: submit an invalid filter if it says "refuse", or else exit."""
    set_filter = netlink.set_ingress_filter

    def faulty(index: int, steps: Any) -> None:
        if socket.if_indextoname(index) == interface and flag("fault").exists():
            fault = flag("fault").read_text()
            flag("fault").unlink()
            if fault != "refuse":
                os._exit(9)
            steps = steps[:1]
        set_filter(index, steps)

    netlink.set_ingress_filter = faulty


def disable_garbage_collection() -> None:
    """Never free reference cycles after the start, which a quiet daemon does not do for hours."""
    vars(garbage_collector)["_GC_THRESHOLDS"] = (0, 0, 0)


def check_networks_before_discovery() -> None:
    """Look for running instances only after the first check of the networks, as a host with many of them does."""
    checked = trio.Event()

    async def note_check(*_args: object) -> None:
        checked.set()

    NetworkRepairer._check = after(NetworkRepairer._check, note_check)
    Runner._reattach_all = before(Runner._reattach_all, lambda *_args: checked.wait())
