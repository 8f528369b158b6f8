"""Interrupted work that collides with a later request or with a stale database."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import pytest

from lxdnode.raft.consensus.raw_node import IDLE_COMMIT
from lxdnode.raft.node import COMMIT_TIMEOUT
from tests.harness.crash.paused_steps import at, follower, make, mark
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def three(directory: Path) -> Iterator[Cluster]:
    yield from cluster_with_program(patched_daemon(faults.hold_steps), directory, "h")


def restart(member: Daemon) -> None:
    member.kill()
    member.start().wait_ready()


def die_at(member: Daemon, step: str, method: str, path: str, body: object = None) -> None:
    with ThreadPoolExecutor() as pool, at(member, step) as flag:
        pool.submit(member.call, method, path, body)
        within(20, f"the daemon reaches {step}", flag.read_text)
        member.kill()


@pytest.mark.parametrize("then", ["restart", "rename", "update"])
def test_failed_container_rename_rollback_is_retried(three: Cluster, then: str) -> None:
    make(member := three[2], name := f"a-{then}")
    with at(member, "silent"), pytest.raises(ApiError, match="timed out"):
        member.post(f"/1.0/containers/{name}", {"name": f"b-{then}"})
    if then == "update":
        with pytest.raises(ApiError, match="rename"):
            member.patch(f"/1.0/containers/{name}", {"devices": {"x": {"type": "none"}}})
    if then == "restart":
        restart(member)
    else:
        member.post(f"/1.0/containers/{name}", {"name": (name := f"c-{then}")})
    assert mark(member, name).exists()
    assert mark(member, f"{name}/s").exists()
    make(three[1], f"b-{then}")


@pytest.mark.parametrize("then", ["restart", "rename"])
def test_failed_snapshot_rename_rollback_is_retried(three: Cluster, then: str) -> None:
    make(member := three[2], name := f"d-{then}")
    with at(member, "silent"), pytest.raises(ApiError, match="timed out"):
        member.post(f"/1.0/containers/{name}/snapshots/s", {"name": "t"})
    if then == "restart":
        restart(member)
    else:
        member.post(f"/1.0/containers/{name}/snapshots/s", {"name": "u"})
    assert mark(member, f"{name}/{'s' if then == 'restart' else 'u'}").exists()


def test_rename_waits_for_crash_recovery(three: Cluster) -> None:
    make(member := three[2], "e")
    die_at(member, "renamed", "POST", "/1.0/containers/e", {"name": "f"})
    with ThreadPoolExecutor() as pool, at(member, "finish") as flag:
        member.start()
        within(20, "crash recovery has begun", flag.read_text)
        wait([asked := pool.submit(member.post, "/1.0/containers/e", {"name": "g"})], timeout=2)
    asked.result()
    assert mark(member.wait_ready(), "g").exists()


def test_recovered_delete_spares_container_that_reuses_name(three: Cluster) -> None:
    """The client repeats the delete and reuses the name before crash recovery reaches it."""
    for name in ("old", "new"):
        make(member := three[2], name)
    die_at(member, "remove", "DELETE", "/1.0/containers/old")

    def replace() -> None:
        with suppress(ApiError):
            member.delete("/1.0/containers/old")
            member.post("/1.0/containers/new", {"name": "old"})

    with ThreadPoolExecutor() as pool, at(member, "remove") as flag:
        member.start()
        within(20, "crash recovery has begun", flag.read_text)
        wait([pool.submit(replace)], timeout=3)
    member.wait_ready()
    assert [path.read_text() for name in ("old", "new") if (path := mark(member, name)).exists()] == ["new"]


def test_stale_database_does_not_delete_image(three: Cluster, image: bytes) -> None:
    """A member that starts without quorum, as after a power loss, does not know its commit index."""
    leader, fingerprint = three.leader(), sha256(image).hexdigest()
    others = [member for member in three.members if member is not leader]
    with ThreadPoolExecutor() as pool:
        with at(leader, "image") as flag:
            asked = pool.submit(leader.call, "POST", "/1.0/images", image)
            within(20, "the image files have their final names", flag.read_text)
            for member in others:
                member.signal(signal.SIGSTOP)
        wait([asked], timeout=2)
        for member in three.members:
            member.kill()
    with at(leader, "finish") as flag:
        leader.start().wait_ready_without_quorum()
        within(20, "the daemon starts without quorum", lambda: "cannot record the daemon start" in leader.output())
        others[0].start()
        within(20, "crash recovery has begun", flag.read_text)
    others[1].start().wait_ready()
    others[0].wait_ready()
    assert leader.wait_ready().get("/1.0/images") == [f"/1.0/images/{fingerprint}"]
    assert list(leader.directory.glob(f"images/{fingerprint}*"))


def start_alone_in_a_deletion(three: Cluster, member: Daemon, path: str, make_again: Callable[[], object]) -> None:
    """Stall a member's log during a delete and recreate, kill all members, and start that member first."""
    with ThreadPoolExecutor() as pool, ExitStack() as later:
        with at(member, "purge"):
            asked = pool.submit(member.delete, path)
            time.sleep(3 * IDLE_COMMIT)
            later.enter_context(at(member, "stall"))
        asked.result()
        make_again()
        for one in three.members:
            one.kill()
    member.start().wait_ready_without_quorum()
    time.sleep(2)  # For its reconcilers.
    for one in three.members:
        if one is not member:
            one.start()
    for one in three.members:
        one.wait_ready()


def test_stale_delete_spares_recreated_volume(three: Cluster) -> None:
    member, volumes = follower(three), "/1.0/storage-pools/default/volumes"

    def create() -> None:
        member.post(f"{volumes}?target={member.name}", {"name": "v", "type": "custom"})
        (next(member.mounted.glob("storage-pools/default/custom/*v")) / "mark").touch()

    create()
    start_alone_in_a_deletion(three, member, f"{volumes}/custom/v", create)
    assert member.get(f"{volumes}/custom/v")
    assert list(member.mounted.glob("storage-pools/default/custom/*v/mark"))


def test_stale_delete_spares_recreated_pool(three: Cluster) -> None:
    member, pools = follower(three), "/1.0/storage-pools"

    def create() -> None:
        for target in [*(f"?target={one.name}" for one in three.members), ""]:
            member.post(f"{pools}{target}", {"name": "p", "driver": "dir"})
        assert "user.mark" not in os.listxattr(member.mounted / "storage-pools/p")
        os.setxattr(member.mounted / "storage-pools/p", "user.mark", b"set")  # A file would survive any deletion.

    create()
    start_alone_in_a_deletion(three, member, f"{pools}/p", create)
    assert os.getxattr(member.mounted / "storage-pools/p", "user.mark") == b"set"


def reupload(member: Daemon, image: bytes) -> str:
    path = f"/1.0/images/{sha256(image).hexdigest()}"
    with suppress(ApiError):
        member.delete(path)
    member.post("/1.0/images", image)
    return path


def test_stale_delete_spares_reuploaded_image(three: Cluster, image: bytes) -> None:
    path = reupload(member := follower(three), image)
    start_alone_in_a_deletion(three, member, path, lambda: member.post("/1.0/images", image))
    assert member.request("GET", f"{path}/export")[2] == image


def test_earlier_delete_spares_files_of_in_doubt_upload(three: Cluster, image: bytes) -> None:
    path = reupload(leader := three.leader(), image)
    others = [member for member in three.members if member is not leader]
    with ThreadPoolExecutor() as pool:
        with ExitStack() as later:
            with at(leader, "purge"):
                pool.submit(leader.delete, path)
                within(20, "the image is deleted", lambda: not leader.get("/1.0/images"))
                flag = later.enter_context(at(leader, "image"))
                asked = pool.submit(leader.post, "/1.0/images", image)
                within(20, "the image files have their final names", flag.read_text)
            for member in others:
                member.signal(signal.SIGSTOP)
        wait([asked], timeout=COMMIT_TIMEOUT + 2)
        for member in others:
            member.kill()
        others[0].start().wait_ready()  # It can only elect the one that has the upload in its log.
    others[1].start().wait_ready()
    assert leader.request("GET", f"{path}/export")[2] == image


def test_half_renamed_snapshot_follows_container_rename(three: Cluster) -> None:
    make(member := three[2], "h")
    with at(member, "silent"), pytest.raises(ApiError, match="timed out"):
        member.post("/1.0/containers/h/snapshots/s", {"name": "t"})
    member.post("/1.0/containers/h", {"name": "i"})
    restart(member)
    assert mark(member, "i/s").exists()


def test_stale_database_does_not_shift_files_twice(three: Cluster, image: bytes) -> None:
    """The stale database lacks the previous daemon's ID shift, whose intent record is already deleted."""
    member, url = follower(three), "/1.0/containers/shifted"
    source = {"type": "image", "fingerprint": reupload(member, image).rpartition("/")[2]}
    member.post(f"/1.0/storage-pools/default/volumes?target={member.name}", {"name": "owned", "type": "custom"})
    (file := next(member.mounted.glob("storage-pools/default/custom/*owned")) / "file").touch()
    member.post(f"/1.0/containers?target={member.name}", {"name": "shifted", "source": source})
    member.patch(url, {"devices": {"d": {"type": "disk", "pool": "default", "source": "owned", "path": "/mnt"}}})
    time.sleep(3 * IDLE_COMMIT)
    with at(member, "stall"):
        member.put(f"{url}/state", {"action": "start"})
        member.put(f"{url}/state", {"action": "stop", "force": True})
        owner = file.stat().st_uid
        for one in three.members:
            one.kill()
    member.start().wait_ready_without_quorum()
    with suppress(ApiError):
        member.put(f"{url}/state", {"action": "start"})
    result = next(member.mounted.glob("storage-pools/default/custom/*owned/file")).stat().st_uid
    for one in three.members:
        if one is not member:
            one.start()
    member.wait_ready().lxc("delete", "--force", "shifted")
    assert result == owner
