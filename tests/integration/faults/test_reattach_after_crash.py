"""A restarted daemon completes or rolls back host-side work, interrupted at hand-picked points."""

import fcntl
import io
import json
import os
import signal
import tarfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from lxdnode.drivers.linux.cgroup import Setting
from lxdnode.node.images.images import ImageIntent
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.storage import POOLS, VOLUMES
from lxdnode.node.storage.volume_snapshots import ShiftIntent
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.cgroups import cgroups_of
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import run
from tests.harness.overlays import unmappable
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow
URL = "/1.0/containers/c1"


@pytest.fixture
def body(server: Daemon, fingerprint: str) -> Iterator[dict[str, Any]]:
    """The request body that creates `c1`. The container is deleted afterwards."""
    yield {"name": "c1", "source": {"type": "image", "fingerprint": fingerprint}}
    server.lxc("delete", "--force", "c1", check=False)


@pytest.fixture
def box(server: Daemon, body: dict[str, Any]) -> Path:
    """Start the container `c1` and return the directory of its local state files."""
    server.post("/1.0/containers", body)
    change(server, "start")
    return server.directory / "devices/c1"


def change(server: Daemon, action: str, **fields: Any) -> None:
    """Request a state change of the container."""
    server.put(f"{URL}/state", {"action": action} | fields)


def status(server: Daemon) -> str:
    """Return the container's status."""
    result: str = server.get(URL)["status"]
    return result


def restart(server: Daemon) -> None:
    """Kill the daemon with SIGKILL and start it again."""
    server.kill()
    server.start().wait_ready()


def tools(path: Path) -> list[int]:
    """List the processes whose command line contains a path."""
    result = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            if str(path).encode() in (entry / "cmdline").read_bytes():
                result.append(int(entry.name))
        except OSError:
            continue
    return result


def sandboxed_processes(path: Path) -> list[int]:
    """List the sandboxed processes that have a directory mounted."""
    result, device = [], path.parent.stat().st_dev
    on = f"{os.major(device)}:{os.minor(device)}"
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            mounts = [line.split() for line in (entry / "mountinfo").read_text().splitlines()]
        except OSError:
            continue
        # A source is relative to the root of its file system, which may be below or above our root directory.
        sources = [mount[3] for mount in mounts if mount[2] == on and mount[3] != "/"]
        if any(str(path).endswith(source) or source.endswith(str(path)) for source in sources):
            result.append(int(entry.name))
    return result


def test_external_command_does_not_outlive_daemon(server: Daemon, body: dict[str, Any]) -> None:
    with io.BytesIO(unified(assemble(find_busybox()), compress=False)) as tarball:
        with tarfile.open(fileobj=tarball, mode="a") as archive:
            for _ in range(30_000):  # Makes the unpacking take long enough to be caught.
                archive.addfile(tarfile.TarInfo("rootfs/rewritten"))
        large = server.call("POST", "/1.0/images", tarball.getvalue())["metadata"]
    body = body | {"source": {"type": "image", "fingerprint": large["fingerprint"]}}
    volume = server.directory / "storage-pools/default/containers/c1"
    stopped: list[int] = []

    def stop_tool() -> bool:
        for pid in sandboxed_processes(volume):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
                stopped.append(pid)
        return bool(stopped)

    assert server.request("POST", "/1.0/containers", body)[0] == 202
    within(10, "the image is being unpacked", stop_tool)
    restart(server)
    assert sandboxed_processes(volume) == []
    assert not volume.exists()
    server.post("/1.0/containers", body)
    server.delete(f"/1.0/images/{large['fingerprint']}")


def test_interrupted_start_is_rolled_back(server: Daemon, box: Path) -> None:
    server.patch(URL, {"config": {"boot.autostart": "false"}})
    (box / "starting").touch()
    restart(server)
    assert not (box / "plugged").exists()
    within(30, "the status is Stopped", lambda: status(server) == "Stopped")
    change(server, "start")
    restart(server)
    assert status(server) == "Running"


@pytest.fixture
def gate(server: Daemon, box: Path, tmp_path: Path) -> Callable[[str], tuple[Path, Path]]:
    """A function that installs a blocking liblxc hook and returns its `reached` and `release` files."""

    def make(hook: str) -> tuple[Path, Path]:
        script, started, go = tmp_path / "hook", tmp_path / "begun", tmp_path / "go"
        script.write_text(f"#!/bin/sh\ntouch {started}\nuntil [ -e {go} ]; do sleep 0.02; done\n")
        script.chmod(0o755)
        change(server, "stop", force=True)
        go.touch()
        server.patch(URL, {"config": {"raw.lxc": f"lxc.hook.{hook} = {script}"}})
        change(server, "start")
        for file in (started, go):
            file.unlink(missing_ok=True)
        return started, go

    return make


def test_interrupted_restart_is_completed(server: Daemon, gate: Callable[[str], tuple[Path, Path]]) -> None:
    started, go = gate("pre-start")
    assert server.request("PUT", f"{URL}/state", {"action": "restart", "force": True})[0] == 202
    within(10, "the container is about to start", started.exists)
    server.kill()
    server.start()
    within(30, "the interrupted start is rolled back", lambda: not tools(started.with_name("hook")))
    go.touch()
    server.wait_ready()
    within(30, "the container is running again", lambda: status(server) == "Running")


@pytest.mark.release
def test_container_stopped_by_interrupted_restore_is_restarted(
    server: Daemon, gate: Callable[[str], tuple[Path, Path]]
) -> None:
    server.post(f"{URL}/snapshots", {"name": "s"})
    started, go = gate("post-stop")
    server.patch(URL, {"config": {"user.a": "since"}})
    assert server.request("PUT", URL, {"restore": "s"})[0] == 202
    within(10, "the container has been stopped", started.exists)
    server.kill()
    go.touch()
    within(10, "the hook has exited", lambda: not tools(started.with_name("hook")))
    server.start().wait_ready()
    within(30, "the container is running again", lambda: status(server) == "Running")
    assert server.get(URL)["config"]["user.a"] == "since"  # The restore had not changed anything yet.


@pytest.mark.release
def test_interrupted_hotplug_is_completed(server: Daemon, box: Path) -> None:
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1"}
    server.patch(URL, {"devices": {"eth1": nic}})
    server.kill()
    plugged = json.loads((box / "plugged").read_text())
    assert plugged["eth1"]["entry"] == nic
    plugged["eth1"]["entry"] = {}
    (box / "plugged").write_text(json.dumps(plugged))
    server.start().wait_ready()
    within(
        30,
        "the NIC is attached",
        lambda: json.loads((box / "plugged").read_text())["eth1"]["entry"] == nic,
    )
    assert "eth1" in server.get(f"{URL}/state")["network"]
    assert run(*host_of(server).enter, "ip", "-o", "link").count("veth") == 2


@pytest.mark.release
@pytest.mark.cgroup("pids")
def test_unapplied_limit_is_applied_at_restart(server: Daemon, box: Path) -> None:
    server.patch(URL, {"config": {"limits.processes": "100"}})
    groups = cgroups_of(server, "c1")
    server.kill()
    groups.write([Setting("pids", "pids.max", "max")])
    applied = json.loads((box / "applied").read_text())
    assert applied["config"].pop("limits.processes") == "100"
    (box / "applied").write_text(json.dumps(applied))
    server.start().wait_ready()
    within(30, "the limit is applied", lambda: groups.read("pids", "pids.max") == "100")


@pytest.mark.release
def test_container_frozen_for_copy_is_thawed_at_restart(server: Daemon, box: Path) -> None:
    groups = cgroups_of(server, "c1")
    server.kill()
    groups.freeze(True)
    server.start().wait_ready()
    within(
        30,
        "the container is thawed and Running",
        lambda: not groups.frozen and status(server) == "Running",
    )
    change(server, "freeze")
    restart(server)
    assert groups.frozen and status(server) == "Frozen"  # A freeze by the user persists.


@pytest.mark.release
def test_container_is_thawed_despite_slow_cgroup_access(
    server: Daemon, box: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The container was frozen for a copy, which the daemon detects only after its startup."""
    groups = cgroups_of(server, "c1")
    gate = tmp_path / "gate"
    pid = server.get(f"{URL}/state")["pid"]
    server.kill()
    groups.freeze(True)
    gate.touch()
    with gate.open() as closed, monkeypatch.context() as slow:
        fcntl.flock(closed, fcntl.LOCK_EX)
        slow.setattr(server, "program", patched_daemon(faults.hold_cgroup_access, str(gate)))
        server.start().wait_ready()
        assert status(server) == "Running" and groups.frozen
    within(30, "the container is thawed", lambda: not groups.frozen)
    restart(server)
    assert server.get(f"{URL}/state")["pid"] == pid


@pytest.mark.release
def test_image_file_without_record_is_deleted_at_restart(server: Daemon, fingerprint: str) -> None:
    images, notes = server.directory / "images", LocalState(server.directory / "notes")
    for name in (fingerprint, "ab" * 32):
        (images / name).touch()
        trio.run(notes.put, StateKind("images", ImageIntent), name, ImageIntent())
    restart(server)
    assert [path.name for path in images.iterdir()] == [fingerprint]
    assert list(notes.all(StateKind("images", ImageIntent))) == []


@pytest.fixture
def pool(server: Daemon) -> Iterator[Path]:
    """The pool `over`, on a file system without ID-mapped mounts."""
    with unmappable(server.directory.parent) as mounted:
        restart(server)  # The daemon sees the new mount only after a restart.
        source = mounted / "pool"
        server.post("/1.0/storage-pools", {"name": "over", "driver": "dir", "config": {"source": str(source)}})
        yield source
        server.lxc("delete", "--force", "c1", check=False)
        server.delete("/1.0/storage-pools/over")
        server.kill()
    server.start().wait_ready()


def owner(path: Path) -> int:
    """Return the on-disk UID of a path."""
    return path.lstat().st_uid


@pytest.mark.release
def test_interrupted_id_shift_is_completed(server: Daemon, body: dict[str, Any], pool: Path) -> None:
    root = {"type": "disk", "path": "/", "pool": "over"}
    server.post("/1.0/containers", body | {"devices": {"root": root}})
    rootfs, wanted = pool / "containers/c1/rootfs", server.get(URL)["config"]["volatile.idmap.next"]
    base = json.loads(wanted)[0]["Hostid"]
    view = View(recovery.read(server.directory / "raft").state)
    server.kill()
    trio.run(
        LocalState(server.directory / "notes").put,
        StateKind("owners", ShiftIntent),
        view.get_by_name(INSTANCES, "c1")[0],
        ShiftIntent("[]", wanted),
    )
    for path in (rootfs / "bin").iterdir():
        os.chown(path, base, base, follow_symlinks=False)
    server.start().wait_ready()
    assert {owner(path) for path in (rootfs, *rootfs.iterdir(), *(rootfs / "bin").iterdir())} == {base}
    assert server.get(URL)["config"]["volatile.last_state.idmap"] == wanted
    change(server, "start")
    assert server.lxc("exec", "-T", "c1", "--", "stat", "-c", "%u", "/bin/busybox").stdout == b"0\n"


@pytest.mark.release
@pytest.mark.parametrize("kind", ["checkpoints", "volume-restores"])
def test_corrupt_intent_record_does_not_prevent_startup(server: Daemon, kind: str) -> None:
    """An unexpected error during recovery would otherwise crash the daemon at every start."""
    server.lxc("storage", "volume", "create", "default", "damaged")  # The record of a missing volume is never read.
    server.kill()
    view = View(recovery.read(server.directory / "raft").state)
    volumes = (volume for pool, _record in view.all(POOLS) for volume in view.all(VOLUMES, pool))
    [id] = [id for id, volume in volumes if volume.name == "damaged"]
    record = server.directory / "notes" / kind / id
    record.parent.mkdir(exist_ok=True, parents=True)
    record.write_bytes(b"\xc1")
    start = len(server.output())
    try:
        server.start().wait_ready()
        within(30, "the error is logged", lambda: "failed to finish interrupted work" in server.output()[start:])
    finally:
        record.unlink()
        server.lxc("storage", "volume", "delete", "default", "damaged")
