"""Pause or fail chosen steps of container operations in a daemon that is patched with `faults.hold_steps`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon


@contextmanager
def at(member: Daemon, step: str) -> Iterator[Path]:
    """Pause or fail a step during the block. The yielded file is non-empty once the step is reached."""
    (flag := Path(f"{member.directory}.{step}")).touch()
    try:
        yield flag
    finally:
        flag.unlink()


def kill_after_tar(member: Daemon, send_request: Callable[[], object]) -> None:
    """Kill a daemon when a request has packed or unpacked its first archive, and start the daemon again."""
    program = member.program
    member.terminate()
    member.program = patched_daemon(faults.hold_after_tar)
    member.start().wait_ready()
    member.program = program
    with at(member, "tar") as reached:
        send_request()
        within(60, "tar has ended", reached.read_text)
        member.kill()
    member.start().wait_ready()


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
