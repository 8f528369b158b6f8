"""Work of several transactions, between which the majority goes, or of which one is committed late: it is ended once
the majority is back, by the same daemon."""

import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import POOL, PROFILE, three_running
from tests.cluster.test_unknown_outcomes import VOLUMES, leading
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.images import CONTAINERS

pytestmark = pytest.mark.slow

_PROGRAM = """
import os, pathlib, time, trio
from lxdnode.drivers.errors import DriverError
from lxdnode.node import cli
from lxdnode.node.containers.records import expand
from lxdnode.node.containers.running import checks
from lxdnode.node.storage.shared import Shared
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
os.fdatasync, Store.transact, checks.check_next_start, Shared.remove = slow, held, refuse, remove
cli.main()
"""
_REFUSED = {"config": {"user.refused": "yes"}}


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members whose syncs and transactions can be held up, and whose hosts refuse `user.refused`."""
    yield from three_running(_PROGRAM, directory, "q")


class Scene:
    """`member` leads at first, and does the work."""

    def __init__(self, cluster: Cluster, fingerprint: str) -> None:
        self.member, self._others = leading(cluster)
        self._source = {"type": "image", "fingerprint": fingerprint}

    def create(self, name: str, **more: Any) -> str:
        self.member.post(f"{CONTAINERS}?target={self.member.name}", {"name": name, "source": self._source, **more})
        return f"{CONTAINERS}/{name}"

    def late(self, work: Callable[[], object]) -> None:
        """The first transaction of some work is committed after its client was told that the outcome is unknown."""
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
        """Some work has come to the last of these transactions during the block."""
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
        """The member knows during the block that there is no majority."""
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
        """The majority is missing when some work comes to the last of these transactions."""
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
    """A running container, and what tells whether its files and whether its configuration are the snapshot's."""
    member, path = scene.member, scene.create(name)
    member.post(f"{path}/snapshots", {"name": "before"})
    member.patch(path, {"config": {"user.since": "yes"}})
    (file := member.mounted / "storage-pools/default/containers" / name / "rootfs/since").touch()
    member.put(f"{path}/state", {"action": "start"})
    return path, lambda: (not file.exists(), "user.since" not in member.get(path)["config"])


def test_a_restore_is_completed(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "restored")
    scene.cut_off(partial(scene.member.put, path, {"restore": "before"}), "restore snapshot")
    assert restored() == (True, True)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


def test_no_restore_begins_without_a_majority(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "untouched")
    with scene.alone(), pytest.raises(ApiError, match="othing was changed"):
        scene.member.put(path, {"restore": "before"})
    assert restored() == (False, False)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


def test_a_refused_update_is_taken_back_and_its_container_can_be_ended_before(scene: Scene) -> None:
    member, path = scene.member, scene.create("refused")
    member.put(f"{path}/state", {"action": "start"})
    init = Path(f"/proc/{member.get(f'{path}/state')['pid']}")

    def end() -> None:
        member.request("PUT", f"{path}/state", {"action": "stop", "force": True})
        within(10, "it has ended", lambda: not init.exists())

    scene.cut_off(partial(member.patch, path, _REFUSED), "take back", meanwhile=end)
    assert "user.refused" not in member.get(path)["config"]


def test_a_refused_update_that_is_committed_late_is_taken_back(scene: Scene) -> None:
    path = scene.create("doubted")
    scene.late(partial(scene.member.patch, path, _REFUSED))
    within(10, "it is taken back", lambda: "user.refused" not in scene.member.get(path)["config"])


def test_a_container_keeps_a_root_disk_when_the_profile_to_go_back_to_was_deleted(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/profiles", {"name": "former", "devices": {"root": PROFILE["devices"]["root"]}})
    path = scene.create("bereft", profiles=["former"])
    with scene.held(partial(member.patch, path, _REFUSED | {"profiles": ["default"]}), "take back"):
        member.delete("/1.0/profiles/former")
    found = member.get(path)
    assert (found["profiles"], found["expanded_devices"]) == ([], {"root": PROFILE["devices"]["root"]})
    member.put(f"{path}/state", {"action": "start"})


def _kind(scene: Scene, kind: str, name: str) -> tuple[str, dict[str, Any]]:
    """Where an object of a kind is made on the member, and with which body."""
    if kind == "volume":
        return VOLUMES, {"name": name}
    if kind == "container":
        return CONTAINERS, {"name": name, "source": {"type": "none"}}
    return f"{scene.create(f'{name}-{kind}', source={'type': 'none'})}/{kind}s", {"name": name}


def _names(scene: Scene, url: str) -> list[str]:
    return [one.rpartition("/")[2] for one in scene.member.get(url)]


_KINDS = {"container": "create container", "volume": "create volume", "snapshot": "snapshot", "backup": "create backup"}
"""How the transactions of a creation are called."""


@pytest.mark.parametrize("kind", _KINDS)
def test_what_is_reserved_late_is_made(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "reserved")
    scene.late(partial(scene.member.post, f"{url}?target={scene.member.name}", body))
    within(10, "it is made", lambda: "reserved" in _names(scene, url))
    if kind == "container":  # One that is being made is listed, too.
        within(10, "it is whole", lambda: scene.member.patch(f"{url}/reserved", {"description": "whole"}) or True)


@pytest.mark.parametrize("kind", _KINDS)
def test_what_cannot_be_confirmed_frees_its_name(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "unconfirmed")
    create = partial(scene.member.post, f"{url}?target={scene.member.name}", body)
    scene.cut_off(create, _KINDS[kind], _KINDS[kind])
    within(10, "its name is free", lambda: create() or True)


@pytest.mark.parametrize("kind", _KINDS)
@pytest.mark.parametrize("fault", ["late", "cut-off"])
def test_what_is_deleted_frees_its_name(scene: Scene, kind: str, fault: str) -> None:
    url, body = _kind(scene, kind, fault)
    create = partial(scene.member.post, f"{url}?target={scene.member.name}", body)
    create()
    delete = partial(scene.member.delete, f"{url}/{fault}")
    if fault == "late":
        scene.late(delete)
    else:
        scene.cut_off(delete, f"forget {kind}")
    within(15, "its name is free", lambda: create() or True)


def test_no_volume_is_reserved_where_unknown_data_lie(scene: Scene) -> None:
    """A daemon that finds it pending would remove them."""
    member = scene.member
    (folder := member.mounted / "storage-pools/default/custom/default_unknown").mkdir(parents=True)
    before = member.get("/internal/cluster/digest")["index"]
    with pytest.raises(ApiError, match="exists already; it is not taken over"):
        member.post(VOLUMES, {"name": "unknown"})
    assert member.get("/internal/cluster/digest")["index"] == before
    folder.rmdir()


def test_what_a_pool_stood_on_goes_when_its_deletion_is_committed_late(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/storage-pools", POOL | {"name": "late"})
    headers = {"X-LXD-Node-Transaction": member.get("/internal/transaction")}
    delete = partial(member.ask, "DELETE", "/1.0/storage-pools/late", None, headers)
    scene.late(delete)
    within(10, "it goes", lambda: "what it stood on is removed: late" in member.output())
    delete()


def test_a_container_whose_documents_go_in_pieces_is_forgotten_after_all(scene: Scene) -> None:
    """Only the piece that had found no quorum followed."""
    member, path = scene.member, scene.create("many", source={"type": "none"})
    for number in range(201):
        member.post(f"{path}/snapshots", {"name": str(number)})
    scene.cut_off(lambda: member.delete(path), "forget container many")
    within(10, "its name is free", lambda: scene.create("many", source={"type": "none"}))
