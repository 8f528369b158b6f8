"""Operations on a container whose start or stop is not yet recorded in the database."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from lxdnode.node.instances.running.status_writer import UNREPORTED, StatusReport
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.records.instances import INSTANCES, STOPPED
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from tests.harness.crash.quorum_loss import Scene
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, cluster_with_program

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members without ID-mapped mounts that retry state reports slowly."""
    yield from cluster_with_program(patched_daemon(faults.shift_and_report_late), directory, "w")


@pytest.fixture
def scene(cluster: Cluster, cluster_fingerprint: str) -> Scene:
    return Scene(cluster, cluster_fingerprint)


def _change(member: Daemon, path: str, *actions: str) -> None:
    for action in actions:
        member.put(f"{path}/state", {"action": action, "force": True})


def _await_reports(member: Daemon) -> None:
    within(
        20,
        "all queued reports are committed",
        lambda: not list((member.directory / "notes" / UNREPORTED.directory).iterdir()),
    )


def test_first_start_templates_are_rendered_once(scene: Scene) -> None:
    member, path = scene.member, scene.create("once", config={"security.privileged": "true"})
    hosts = member.mounted / "storage-pools/default/containers/once/rootfs/etc/hosts"
    with scene.alone():
        _change(member, path, "start")
        hosts.write_text("mine")
        _change(member, path, "restart", "stop")
    _await_reports(member)
    assert hosts.read_text() == "mine"


def test_queued_report_does_not_overwrite_restore(scene: Scene) -> None:
    """The snapshot's files were never shifted, so the report's ID map does not apply to them."""
    member, path = scene.member, scene.create("restored")
    member.post(f"{path}/snapshots", {"name": "new"})
    _change(member, path, "start")
    with scene.alone():
        _change(member, path, "restart", "stop")
    member.put(path, {"restore": "new"})
    _await_reports(member)
    assert (member.mounted / "storage-pools/default/containers/restored/rootfs/etc").stat().st_uid == 0
    assert member.get(path)["config"]["volatile.last_state.idmap"] == "[]"


def test_stateful_stop_without_quorum_is_shown(scene: Scene) -> None:
    """`lxc start` resumes only if `stateful` is shown. A hand-written report replaces the CRIU stop."""
    member, path = scene.member, scene.create("stored")
    member.patch(path, {"description": "after its creation"})
    with scene.alone():
        member.kill()
        id = View(recovery.read(member.directory / "raft").state).get_by_name(INSTANCES, "stored")[0]
        trio.run(LocalState(member.directory / "notes").put, UNREPORTED, id, StatusReport(STOPPED, stateful=True))
        member.start().wait_ready_without_quorum()
        with pytest.raises(ApiError) as failure:
            member.put(f"{path}/state", {"action": "start", "stateful": True})
        assert ("no existing state" in str(failure.value), member.get(path)["stateful"]) == (False, True)


@pytest.mark.parametrize("what", ["name", "pool"])
def test_container_started_without_quorum_cannot_be_renamed_or_moved(scene: Scene, what: str) -> None:
    """The database shows it as stopped until the report is committed."""
    member, path = scene.member, scene.create(what, config={"security.privileged": "true"})
    member.post("/1.0/storage-pools", POOL | {"name": f"other-{what}"})
    body = {"name": "other"} if what == "name" else {"name": what, "migration": True, "pool": "other-pool"}
    with scene.alone():
        _change(member, path, "start")
    with pytest.raises(ApiError, match="running|stopped"):
        member.post(path, body)
    assert Path(f"/proc/{member.get(f'{path}/state')['pid']}/root/etc").exists()
