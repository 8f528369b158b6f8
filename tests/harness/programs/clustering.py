"""Patches for a daemon's keys, its membership and its part in cluster-wide changes."""

import os
import platform
import signal
import sys
import threading
import time
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any
from unittest.mock import patch

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.drivers.lxc.forkserver import client
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.node import daemon
from lxdnode.node.cluster_admin import join, remove_member
from lxdnode.node.cluster_admin.membership import Membership
from lxdnode.node.cluster_admin.raft_supervisor import RaftSession
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import Unavailable
from lxdnode.node.instances.config import image_requirements
from lxdnode.node.machinery import local_state
from lxdnode.node.members import db as member_db
from lxdnode.node.networks.manager import Networks
from lxdnode.node.reconcile import per_member as reconciler
from lxdnode.node.records.networks import Network
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store import applied_index
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls import keypair
from lxdnode.raft.errors import Stale
from lxdnode.raft.node import BARRIER_TIMEOUT, RaftNode
from tests.harness.programs.steps import POLL_INTERVAL, after, before, delayed, disk_full, flag, wait_while


def share_one_key() -> None:
    """Keep the cluster key as this member's own key, so that every other member can act as its thief."""

    async def do_nothing(*args: Any, **kwargs: Any) -> None:
        pass

    Endpoints.replace_member_keypair = do_nothing


def fail_key_activation() -> None:
    """Lose quorum at the last step of a key rotation."""
    activate = member_db.activate_key

    def without_quorum(tx: Tx, number: int, own: keypair.KeyPair) -> None:
        member = member_db.find_member(tx, number)
        if len(member_db.members(tx)) > 1 and member and own.fingerprint == member.next_fingerprint:
            raise Unavailable("No quorum")
        activate(tx, number, own)

    member_db.activate_key = without_quorum
    join.CATCH_UP_TIMEOUT = 10


def fill_disk_during_key_write() -> None:
    """If the file `fills` exists, fail halfway through saving a key, and from then on while the file `full` exists."""
    rename = keypair._rename_into_place
    prepare = keypair._prepare

    def fill(directory: Path, name: str) -> None:
        if (directory / "fills").exists():
            (directory / "fills").rename(directory / "full")
            raise disk_full()
        rename(directory, name)

    def write(directory: Path, *args: Any, **kwargs: Any) -> None:
        if (directory / "full").exists():
            raise disk_full()
        prepare(directory, *args, **kwargs)

    keypair._rename_into_place = fill
    keypair._prepare = write


def hold_method(name: str, spared: str) -> None:
    """Wait before the method with a dotted name while the flag `held` exists, unless `spared` is an argument."""
    step = resolve_name(name)

    async def late(*args: object) -> object:
        if spared in args:
            return await step(*args)
        print("begun early", flush=True)
        await wait_while("held")
        try:
            return await step(*args)
        finally:
            print("done late", flush=True)

    patch(name, late).start()


def hold_join_steps() -> None:
    """Provide flags that hold or fail the steps of joining and leaving."""
    create = Dir.create

    async def hold(name: str, *_args: object) -> None:
        print("after", name, flush=True)
        await wait_while(name)
        if flag(f"{name}-fails").exists():
            raise DriverError("the host refuses")

    async def create_or_adopt(self: Dir) -> dict[str, str]:
        return {**self.config, "source": str(self.source)} if flag("takes").exists() else await create(self)

    async def terminate(_session: RaftSession) -> None:
        if flag("ends").exists():
            flag("ends").unlink()
            daemon.DRAIN_TIMEOUT = 0.0  # Otherwise the shutdown would let the join finish.
            os.kill(os.getpid(), signal.SIGTERM)
            await trio.sleep(3)

    RaftSession.stop = after(RaftSession.stop, terminate)
    Dir.create = create_or_adopt
    join.Join._catch_up = after(join.Join._catch_up, partial(hold, "caught-up"))
    ResourceManagers.create_all_on_host = after(ResourceManagers.create_all_on_host, partial(hold, "parts"))
    Endpoints._await_others = after(Endpoints._await_others, partial(hold, "key"))
    ResourceManagers.remove_all_from_host = after(ResourceManagers.remove_all_from_host, partial(hold, "emptied"))
    remove_member.LEAVE_TIMEOUT = 8.0
    _hold_or_fail_syncs()


def _hold_or_fail_syncs() -> None:
    sync = os.fdatasync

    def slow(descriptor: int) -> None:
        is_local = sys._getframe(1).f_globals["__name__"] in (local_state.__name__, applied_index.__name__)
        while flag("slow").exists() and not is_local and threading.current_thread() is not threading.main_thread():
            time.sleep(POLL_INTERVAL)
        sync(descriptor)

    def fail_exchange(directory: Path) -> None:
        if flag("unsynced").exists() and sys._getframe(1).f_code is local_state.exchange.__code__:
            raise disk_full()
        sync_directory(directory)

    patch.object(os, "fdatasync", slow).start()
    patch.object(local_state, sync_directory.__name__, fail_exchange).start()


def remove_liblxc() -> None:
    """Behave like a host without liblxc."""
    client._START = "raise OSError('liblxc.so.1: cannot open shared object file')"


def imitate_other_host() -> None:
    """Behave like an s390x host without cgroup controllers."""
    patch.object(platform, "uname", return_value=platform.uname()._replace(machine="s390x")).start()
    check = image_requirements.check_container
    only_v2 = cgroup.Layout({}, Path("/sys/fs/cgroup"), frozenset())
    patch.object(image_requirements, check.__name__, lambda config, _cgroups: check(config, only_v2)).start()


def mount_pools_late(seconds: float) -> None:
    """Delay the daemon's startup before it mounts the pools."""
    Storage.start = delayed(Storage.start, seconds)


def finalize_often() -> None:
    """Check often for abandoned changes of pools and networks."""
    reconciler._FINALIZE_INTERVAL = 0.7


def apply_networks_slowly() -> None:
    """Take longer than a request waits for other members to apply a network with `dns.domain=slow`."""

    async def wait(_networks: Networks, record: Network) -> None:
        await trio.sleep(8 if record.config.get("dns.domain") == "slow" else 0)

    Networks.ensure_on_host = before(Networks.ensure_on_host, wait)


def answer_resync_late() -> None:
    """Behave like a busy member when another asks for its database."""
    Membership.begin_resync = delayed(Membership.begin_resync, 1)


def reach_leader_slowly() -> None:
    """Behave like a member that is far from the leader."""
    barrier = RaftNode.barrier

    async def confirm_slowly(self: RaftNode, timeout: float = BARRIER_TIMEOUT) -> Any:
        with trio.move_on_after(timeout):
            await trio.sleep(0.6)
            return await barrier(self, timeout)
        raise Stale(self.state.index)

    RaftNode.barrier = confirm_slowly
    RaftNode.commit = delayed(RaftNode.commit, 0.6)
