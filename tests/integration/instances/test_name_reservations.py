"""Name reservations protect a volume that has its new name on disk but not yet in the database."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.release

ROOT = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
Held = Callable[[str, str, object], Callable[[], object]]


@pytest.fixture
def three(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three members with the btrfs pool `fast` and `stays` on m2. A file DIRECTORY.STEP pauses a step."""
    for cluster in cluster_with_program(
        patched_daemon(faults.hold_with_reserved_name), directory / short_name(tmp_path), "n"
    ):
        for member in cluster.members:
            body = {"name": "fast", "driver": "btrfs", "config": {"size": "256MiB"}}
            cluster[1].post(f"/1.0/storage-pools?target={member.name}", body)
        cluster[1].post("/1.0/storage-pools", {"name": "fast", "driver": "btrfs"})
        make(cluster[2], "stays")
        yield cluster


@pytest.fixture
def held(three: Cluster) -> Iterator[Held]:
    """A function that starts a request, pauses it at a step on m2 and returns a function to resume it."""

    def begin(step: str, path: str, body: object) -> Callable[[], object]:
        (flag := Path(f"{three[2].directory}.{step}")).touch()
        asked = pool.submit(three[2].post, path, body)
        within(20, f"the request reaches {step}", lambda: flag.read_text() or asked.done())

        def end() -> object:
            flag.unlink(missing_ok=True)
            return asked.exception()

        ends.callback(end)
        return end

    with ThreadPoolExecutor() as pool, ExitStack() as ends:
        yield begin


def empty(name: str) -> object:
    return {"name": name, "source": {"type": "none"}, "devices": ROOT}


def make(member: Daemon, name: str) -> None:
    member.post(f"/1.0/containers?target={member.name}", empty(name))
    (member.mounted / "storage-pools/fast/containers" / name / "rootfs/mark").write_text(name)


def marks(member: Daemon) -> list[str]:
    return sorted(path.read_text() for path in member.mounted.glob("storage-pools/fast/containers/*/rootfs/mark"))


def test_create_spares_volume_being_renamed_to_same_name(three: Cluster, held: Held) -> None:
    """Regression: the failed create must not delete that volume as its own."""
    three[2].post("/1.0/containers/stays/snapshots", {"name": "s"})
    end_rename = held("rename", "/1.0/containers/stays", {"name": "x"})
    end_creation = held("fill", "/1.0/containers?target=m2", empty("x"))
    (later := Path(f"{three[2].directory}.snapshot")).touch()
    try:
        Path(f"{three[2].directory}.rename").unlink()
        within(20, "the volume has the new name", later.read_text)
        end_creation()
    finally:
        later.unlink()
    end_rename()
    assert marks(three[2]) == ["stays"]


def test_move_spares_volume_being_renamed_to_same_name(three: Cluster, held: Held) -> None:
    """Regression: the failed move must not delete the volume while the rename succeeds."""
    make(three[1], "comes")
    three[2].post("/1.0/containers/stays/snapshots", {"name": "s"})
    end_move = held("receive", "/1.0/containers/comes?target=m2", {"name": "x", "migration": True})
    end_rename = held("snapshot", "/1.0/containers/stays", {"name": "x"})
    end_move()
    within(20, "the move is finalized", lambda: not list(three[2].directory.glob("notes/moves/*")))
    end_rename()
    assert sorted(marks(three[1]) + marks(three[2])) == ["comes", "stays"]


def test_name_is_reserved_cluster_wide_during_rename(three: Cluster, held: Held) -> None:
    """On Ceph all members share the volumes. A failed rename or a crash releases the name."""
    end = held("rename", "/1.0/containers/stays", {"name": "x"})
    with pytest.raises(ApiError, match="another instance is being renamed"):
        make(three[1], "x")
    three[2].kill()
    end()
    three[2].start().wait_ready()
    make(three[1], "x")
    (three[2].mounted / "storage-pools/fast/containers/y").mkdir()
    with pytest.raises(ApiError, match="exists"):
        three[2].post("/1.0/containers/stays", {"name": "y"})
    make(three[1], "y")
    assert marks(three[2]) == ["stays"]


def test_forget_rejects_volume_with_reserved_name(three: Cluster, held: Held) -> None:
    """On Ceph every member sees a volume being renamed. A directory on another member simulates that."""
    held("rename", "/1.0/containers/stays", {"name": "x"})
    (data := three[1].mounted / "storage-pools/fast/containers/x").mkdir(parents=True)
    with pytest.raises(ApiError, match="may belong to an unfinished rename"):
        three[1].post("/internal/unknown/forget", {"names": ["fast/containers/x"]})
    assert data.exists()
