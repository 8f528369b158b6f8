"""Multi-transaction operations finish without a restart after a quorum loss or a late commit."""

import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.images import CONTAINERS
from tests.integration.conftest import POOL, PROFILE, cluster_with_program
from tests.integration.faults.test_in_doubt_renames import VOLUMES, leading

pytestmark = pytest.mark.slow

_PROGRAM = """
import os, pathlib, time, trio
from lxdnode.drivers.errors import DriverError
from lxdnode.node import cli
from lxdnode.node.instances.records import expand
from lxdnode.node.instances.running import preflight
from lxdnode.node.storage.shared_pools import SharedPools
from lxdnode.node.store.store import Store
def flag(name):
    return pathlib.Path(os.environ["LXD_DIR"] + "." + name)
sync, transact = os.fdatasync, Store.transact
def slow(descriptor):
    while flag("slow").exists():
        time.sleep(0.05)
    sync(descriptor)
async def held(self, rule, *, request, **more):
    if flag("hold").exists() and request.startswith((due := flag("hold").read_text().split("\\n"))[0]):
        flag("hold").write_text("\\n".join(due[1:] or ["held"]))
        while not due[1:] and flag("hold").exists():
            await trio.sleep(0.05)
    return await transact(self, rule, request=request, **more)
async def refuse(node, runner, id):
    if "user.refused" in expand(node.store.view(), id).config:
        raise DriverError("the host refuses")
async def remove(self, pool):
    print("what it stood on is removed:", pool.name, flush=True)
os.fdatasync, Store.transact, preflight.check_next_start, SharedPools.remove = slow, held, refuse, remove
cli.main()
"""
_REFUSED = {"config": {"user.refused": "yes"}}


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members whose syncs and transactions can be paused, and which fail to apply `user.refused`."""
    yield from cluster_with_program(_PROGRAM, directory, "q")


class Scene:
    """Injects quorum faults into operations on `member`, the initial leader."""

    def __init__(self, cluster: Cluster, fingerprint: str) -> None:
        self.member, self._others = leading(cluster)
        self._source = {"type": "image", "fingerprint": fingerprint}

    def create(self, name: str, **more: Any) -> str:
        self.member.post(f"{CONTAINERS}?target={self.member.name}", {"name": name, "source": self._source, **more})
        return f"{CONTAINERS}/{name}"

    def late(self, work: Callable[[], object]) -> None:
        """Make the first transaction of `work` commit only after its client got "outcome unknown"."""
        flags = [Path(f"{member.directory}.slow") for member in self._others]
        for flag in flags:
            flag.touch()
        try:
            with pytest.raises(ApiError, match="outcome unknown"):
                work()
        finally:
            for flag in flags:
                flag.unlink()
        self._commit_all()

    @contextmanager
    def held(self, work: Callable[[], object], *requests: str) -> Iterator[None]:
        """Start `work` and pause it before the last of the named transactions during the block."""
        flag = Path(f"{self.member.directory}.hold")
        flag.write_text("\n".join(requests))
        with ThreadPoolExecutor() as threads:
            threads.submit(work)
            try:
                within(20, "it has come that far", lambda: flag.read_text() == "held")
                yield
            finally:
                flag.unlink(missing_ok=True)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Suspend the other members during the block, which starts once the member knows it has no quorum."""
        for member in self._others:
            member.signal(signal.SIGSTOP)
        try:
            within(20, "it is alone", lambda: self.member.get("/internal/cluster/status")["missing"])
            yield
        finally:
            for member in self._others:
                member.signal(signal.SIGCONT)
        self._commit_all()

    def cut_off(self, work: Callable[[], object], *requests: str, meanwhile: Callable[[], object] = bool) -> None:
        """Run `work` so that it has no quorum at the last of the named transactions."""
        with self.held(work, *requests), self.alone():
            Path(f"{self.member.directory}.hold").unlink()
            time.sleep(1.5)
            meanwhile()

    def _commit_all(self) -> None:
        post = self.member.post
        within(20, "changes are committed", lambda: post("/1.0/profiles", {"name": str(time.time_ns())}) or True)


@pytest.fixture
def scene(cluster: Cluster, cluster_fingerprint: str) -> Scene:
    return Scene(cluster, cluster_fingerprint)


def _changed_since_a_snapshot(scene: Scene, name: str) -> tuple[str, Callable[[], tuple[bool, bool]]]:
    """Return a running container and a function that reports whether its files and config are restored."""
    member, path = scene.member, scene.create(name)
    member.post(f"{path}/snapshots", {"name": "before"})
    member.patch(path, {"config": {"user.since": "yes"}})
    (file := member.mounted / "storage-pools/default/containers" / name / "rootfs/since").touch()
    member.put(f"{path}/state", {"action": "start"})
    return path, lambda: (not file.exists(), "user.since" not in member.get(path)["config"])


def test_restore_completes_after_quorum_returns(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "restored")
    scene.cut_off(partial(scene.member.put, path, {"restore": "before"}), "restore snapshot")
    assert restored() == (True, True)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


def test_restore_does_not_start_without_quorum(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "untouched")
    with scene.alone(), pytest.raises(ApiError, match="othing was changed"):
        scene.member.put(path, {"restore": "before"})
    assert restored() == (False, False)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


def test_pending_update_rollback_does_not_block_forced_stop(scene: Scene) -> None:
    member, path = scene.member, scene.create("refused")
    member.put(f"{path}/state", {"action": "start"})
    init = Path(f"/proc/{member.get(f'{path}/state')['pid']}")

    def end() -> None:
        member.request("PUT", f"{path}/state", {"action": "stop", "force": True})
        within(10, "it has ended", lambda: not init.exists())

    scene.cut_off(partial(member.patch, path, _REFUSED), "roll back", meanwhile=end)
    assert "user.refused" not in member.get(path)["config"]


def test_failed_update_with_late_commit_is_rolled_back(scene: Scene) -> None:
    path = scene.create("doubted")
    scene.late(partial(scene.member.patch, path, _REFUSED))
    within(10, "it is taken back", lambda: "user.refused" not in scene.member.get(path)["config"])


def test_rollback_to_deleted_profile_keeps_root_disk(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/profiles", {"name": "former", "devices": {"root": PROFILE["devices"]["root"]}})
    path = scene.create("bereft", profiles=["former"])
    with scene.held(partial(member.patch, path, _REFUSED | {"profiles": ["default"]}), "roll back"):
        member.delete("/1.0/profiles/former")
    found = member.get(path)
    assert (found["profiles"], found["expanded_devices"]) == ([], {"root": PROFILE["devices"]["root"]})
    member.put(f"{path}/state", {"action": "start"})


def _kind(scene: Scene, kind: str, name: str) -> tuple[str, dict[str, Any]]:
    """Return the URL and the body that create an object of the given kind."""
    if kind == "volume":
        return VOLUMES, {"name": name}
    if kind == "container":
        return CONTAINERS, {"name": name, "source": {"type": "none"}}
    return f"{scene.create(f'{name}-{kind}', source={'type': 'none'})}/{kind}s", {"name": name}


def _names(scene: Scene, url: str) -> list[str]:
    return [one.rpartition("/")[2] for one in scene.member.get(url)]


_KINDS = {"container": "create container", "volume": "create volume", "snapshot": "snapshot", "backup": "create backup"}
"""The description of each kind's create transactions."""


@pytest.mark.parametrize("kind", _KINDS)
def test_create_with_late_reservation_completes(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "reserved")
    scene.late(partial(scene.member.post, f"{url}?target={scene.member.name}", body))
    within(10, "it is made", lambda: "reserved" in _names(scene, url))
    if kind == "container":  # A container is listed while it is still being created.
        within(10, "it is whole", lambda: scene.member.patch(f"{url}/reserved", {"description": "whole"}) or True)


@pytest.mark.parametrize("kind", _KINDS)
def test_unconfirmed_create_releases_name(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "unconfirmed")
    create = partial(scene.member.post, f"{url}?target={scene.member.name}", body)
    scene.cut_off(create, _KINDS[kind], _KINDS[kind])
    within(10, "its name is free", lambda: create() or True)


@pytest.mark.parametrize("kind", _KINDS)
@pytest.mark.parametrize("fault", ["late", "cut-off"])
def test_delete_releases_name_despite_quorum_fault(scene: Scene, kind: str, fault: str) -> None:
    url, body = _kind(scene, kind, fault)
    create = partial(scene.member.post, f"{url}?target={scene.member.name}", body)
    create()
    delete = partial(scene.member.delete, f"{url}/{fault}")
    if fault == "late":
        scene.late(delete)
    else:
        scene.cut_off(delete, f"delete record of {kind}")
    within(15, "its name is free", lambda: create() or True)


def test_volume_is_not_reserved_over_orphaned_data(scene: Scene) -> None:
    """A restarted daemon would delete the data of a pending volume."""
    member = scene.member
    (folder := member.mounted / "storage-pools/default/custom/default_unknown").mkdir(parents=True)
    before = member.get("/internal/cluster/digest")["index"]
    with pytest.raises(ApiError, match="exists already but has no database record"):
        member.post(VOLUMES, {"name": "unknown"})
    assert member.get("/internal/cluster/digest")["index"] == before
    folder.rmdir()


def test_pool_backing_store_is_removed_after_late_delete_commit(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/storage-pools", POOL | {"name": "late"})
    headers = {"X-LXD-Node-Transaction": member.get("/internal/transaction")}
    delete = partial(member.call, "DELETE", "/1.0/storage-pools/late", None, headers)
    scene.late(delete)
    within(10, "it goes", lambda: "what it stood on is removed: late" in member.output())
    delete()


def test_batched_record_deletion_completes_after_quorum_loss(scene: Scene) -> None:
    """Regression: all remaining batches must be retried, not only the one that failed."""
    member, path = scene.member, scene.create("many", source={"type": "none"})
    for number in range(201):
        member.post(f"{path}/snapshots", {"name": str(number)})
    scene.cut_off(lambda: member.delete(path), "delete record of container many")
    within(10, "its name is free", lambda: scene.create("many", source={"type": "none"}))
