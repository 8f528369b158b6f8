"""Multi-transaction operations finish without a restart after a quorum loss or a late commit."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.harness.api_paths import VOLUMES
from tests.harness.crash.quorum_loss import Scene
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.images import CONTAINERS
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PROFILE, cluster_with_program

pytestmark = pytest.mark.slow

_REFUSED = {"config": {"user.refused": "yes"}}


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members whose syncs and transactions can be paused, and which fail to apply `user.refused`."""
    yield from cluster_with_program(patched_daemon(faults.hold_transactions), directory, "q")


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


@pytest.mark.release
def test_restore_completes_after_quorum_returns(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "restored")
    scene.cut_off(partial(scene.member.put, path, {"restore": "before"}), "restore snapshot")
    assert restored() == (True, True)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


@pytest.mark.release
def test_restore_does_not_start_without_quorum(scene: Scene) -> None:
    path, restored = _changed_since_a_snapshot(scene, "untouched")
    with scene.alone(), pytest.raises(ApiError, match="othing was changed"):
        scene.member.put(path, {"restore": "before"})
    assert restored() == (False, False)
    assert scene.member.get(f"{path}/state")["status"] == "Running"


@pytest.mark.release
def test_pending_update_rollback_does_not_block_forced_stop(scene: Scene) -> None:
    member, path = scene.member, scene.create("refused")
    member.put(f"{path}/state", {"action": "start"})
    init = Path(f"/proc/{member.get(f'{path}/state')['pid']}")

    def end() -> None:
        member.request("PUT", f"{path}/state", {"action": "stop", "force": True})
        within(10, "init has exited", lambda: not init.exists())

    scene.cut_off(partial(member.patch, path, _REFUSED), "roll back", meanwhile=end)
    assert "user.refused" not in member.get(path)["config"]


@pytest.mark.release
def test_failed_update_with_late_commit_is_rolled_back(scene: Scene) -> None:
    path = scene.create("doubted")
    scene.late(partial(scene.member.patch, path, _REFUSED))
    within(10, "the update is rolled back", lambda: "user.refused" not in scene.member.get(path)["config"])


@pytest.mark.release
def test_rollback_to_deleted_profile_keeps_root_disk(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/profiles", {"name": "former", "devices": {"root": PROFILE["devices"]["root"]}})
    path = scene.create("bereft", profiles=["former"])
    with scene.held(partial(member.patch, path, _REFUSED | {"profiles": ["default"]}), "roll back"):
        member.delete("/1.0/profiles/former")
    result = member.get(path)
    assert (result["profiles"], result["expanded_devices"]) == ([], {"root": PROFILE["devices"]["root"]})
    member.put(f"{path}/state", {"action": "start"})


def _kind(scene: Scene, kind: str, name: str) -> tuple[str, dict[str, Any]]:
    """Return the URL and the body that create an object of the given kind."""
    if kind == "volume":
        return VOLUMES, {"name": name}
    if kind == "container":
        return CONTAINERS, {"name": name, "source": {"type": "none"}}
    return f"{scene.create(f'{name}-{kind}', source={'type': 'none'})}/{kind}s", {"name": name}


def _names(scene: Scene, url: str) -> list[str]:
    return [one.partition("?")[0].rpartition("/")[2] for one in scene.member.get(url)]


_KINDS = {"container": "create instance", "volume": "create volume", "snapshot": "snapshot", "backup": "create backup"}
"""The description of each kind's create transactions."""


@pytest.mark.release
@pytest.mark.parametrize("kind", _KINDS)
def test_create_with_late_reservation_completes(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "reserved")
    scene.late(partial(scene.member.post, f"{url}?target={scene.member.name}", body))
    within(10, "the object is listed", lambda: "reserved" in _names(scene, url))
    if kind == "container":  # A container is listed while it is still being created.
        within(
            10,
            "the container is fully created",
            lambda: scene.member.patch(f"{url}/reserved", {"description": "whole"}) or True,
        )


@pytest.mark.release
@pytest.mark.parametrize("kind", _KINDS)
def test_unconfirmed_create_releases_name(scene: Scene, kind: str) -> None:
    url, body = _kind(scene, kind, "unconfirmed")
    create = partial(scene.member.post, f"{url}?target={scene.member.name}", body)
    scene.cut_off(create, _KINDS[kind], _KINDS[kind])
    within(10, "the name is released", lambda: create() or True)


@pytest.mark.release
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
        scene.cut_off(delete, f"delete record of {kind.replace('container', 'instance')}")
    within(15, "the name is released", lambda: create() or True)


@pytest.mark.release
def test_volume_is_not_reserved_over_orphaned_data(scene: Scene) -> None:
    """A restarted daemon would delete the data of a pending volume."""
    member = scene.member
    (directory := member.mounted / "storage-pools/default/custom/default_unknown").mkdir(parents=True)
    before = member.get("/internal/cluster/digest")["index"]
    with pytest.raises(ApiError, match="exists already but has no database record"):
        member.post(VOLUMES, {"name": "unknown"})
    assert member.get("/internal/cluster/digest")["index"] == before
    directory.rmdir()


@pytest.mark.release
def test_pool_backing_store_is_removed_after_late_delete_commit(scene: Scene) -> None:
    member = scene.member
    member.post("/1.0/storage-pools", POOL | {"name": "late"})
    scene.late(lambda: member.delete("/1.0/storage-pools/late"))
    within(10, "the backing store is removed", lambda: "what it stood on is removed: late" in member.output())
    assert "/1.0/storage-pools/late" not in member.get("/1.0/storage-pools")


@pytest.mark.release
def test_batched_record_deletion_completes_after_quorum_loss(scene: Scene) -> None:
    """Regression: all remaining batches must be retried, not only the one that failed."""
    member, path = scene.member, scene.create("many", source={"type": "none"})
    for number in range(201):
        member.post(f"{path}/snapshots", {"name": str(number)})
    scene.cut_off(lambda: member.delete(path), "delete record of instance many")
    within(10, "the name is released", lambda: scene.create("many", source={"type": "none"}))
