"""Creating, listing, renaming, restoring and deleting snapshots, including after a daemon crash."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import ApiError, Daemon, within


@pytest.fixture(scope="module")
def image_named_bb(server: Daemon, image: bytes) -> str:
    """Alias of the busybox image on the server."""
    done = server.call("POST", "/1.0/images", image)
    server.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})
    return "bb"


@pytest.fixture
def name(server: Daemon, image_named_bb: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """A stopped container whose `/root/mark` contains `first`. It is deleted afterwards."""
    created = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    body = {"name": created, "source": {"type": "image", "alias": image_named_bb}, "config": {"user.a": "1"}}
    server.post("/1.0/containers", body)
    write(server, created, "first")
    yield created
    server.lxc("delete", "--force", created, check=False)


def write(server: Daemon, name: str, text: str) -> None:
    """Write `text` to the container's marker file."""
    server.call("POST", f"/1.0/containers/{name}/files?path=/root/mark", text.encode(), {"X-LXD-mode": "0644"})


def mark(server: Daemon, name: str) -> str:
    """Read the container's marker file."""
    return server.request("GET", f"/1.0/containers/{name}/files?path=/root/mark")[2].decode()


def snapshots(server: Daemon, name: str) -> list[str]:
    """List the names of a container's snapshots."""
    return [url.rpartition("/")[2] for url in server.get(f"/1.0/containers/{name}/snapshots")]


def folder(server: Daemon, name: str) -> Path:
    """Return the directory of a container's snapshot volumes."""
    return server.directory / "storage-pools/default/snapshots" / name


def test_snapshot_captures_config_and_files(server: Daemon, name: str) -> None:
    was = server.get(f"/1.0/containers/{name}")
    server.post(f"/1.0/containers/{name}/snapshots", {"name": "before"})
    server.patch(f"/1.0/containers/{name}", {"config": {"user.a": "2"}, "description": "changed"})
    assert server.get(f"/1.0/containers/{name}/snapshots") == [f"/1.0/containers/{name}/snapshots/before"]
    info = server.get(f"/1.0/containers/{name}/snapshots/before")
    assert server.get(f"/1.0/containers/{name}/snapshots?recursion=1") == [info]
    assert info.pop("name") == f"{name}/before"
    assert info.pop("created_at") > was["created_at"]
    assert info.pop("expires_at") == info.pop("last_used_at") == "0001-01-01T00:00:00Z"
    assert info.pop("size") == -1
    assert info == {key: was[key] for key in info}
    assert set(info) == {
        *("architecture", "config", "devices", "ephemeral", "profiles", "stateful"),
        *("expanded_config", "expanded_devices"),
    }
    assert (server.directory / "snapshots" / name / "before/rootfs/root/mark").read_text() == "first"
    volume = server.get(f"/1.0/storage-pools/default/volumes/container/{name}/before")
    assert volume["used_by"] == [f"/1.0/instances/{name}/snapshots/before"]
    assert volume["used_by"][0] in server.get("/1.0/storage-pools/default")["used_by"]


def test_snapshots_are_numbered_renamed_and_deleted(server: Daemon, name: str) -> None:
    for _ in range(2):
        server.post(f"/1.0/containers/{name}/snapshots", {})
    server.post(f"/1.0/containers/{name}/snapshots", {"name": "snap7"})
    server.post(f"/1.0/containers/{name}/snapshots", {"name": ""})
    assert snapshots(server, name) == ["snap0", "snap1", "snap7", "snap8"]
    server.post(f"/1.0/containers/{name}/snapshots/snap1", {"name": "other"})
    assert snapshots(server, name) == ["snap0", "other", "snap7", "snap8"]
    assert sorted(path.name for path in folder(server, name).iterdir()) == ["other", "snap0", "snap7", "snap8"]
    for snapshot in snapshots(server, name):
        server.delete(f"/1.0/containers/{name}/snapshots/{snapshot}")
    assert snapshots(server, name) == []
    assert not folder(server, name).exists()
    assert not (server.directory / "snapshots" / name).is_symlink()


def test_restore_reverts_files_and_config(server: Daemon, name: str) -> None:
    was = server.get(f"/1.0/containers/{name}")
    volume = f"/1.0/storage-pools/default/volumes/container/{name}"
    server.put(volume, {"config": {"user.a": "1"}, "description": "first"})
    server.post(f"/1.0/containers/{name}/snapshots", {"name": "before"})
    write(server, name, "second")
    server.put(volume, {"config": {"user.b": "2"}, "description": "second"})
    server.put(f"/1.0/containers/{name}", {"config": {"user.b": "2"}, "profiles": ["default"], "description": "x"})
    server.put(f"/1.0/containers/{name}", {"restore": "before"})
    assert mark(server, name) == "first"
    assert server.get(f"/1.0/containers/{name}") == was
    for info in (server.get(volume), server.get(f"{volume}/before")):
        assert (info["config"], info["description"]) == ({"user.a": "1"}, "first")
    write(server, name, "third")
    server.put(f"/1.0/containers/{name}", {"restore": f"{name}/before"})
    assert mark(server, name) == "first"


def test_running_container_restarts_after_restore(server: Daemon, name: str) -> None:
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    first = server.get(f"/1.0/containers/{name}/state")["pid"]
    server.lxc("snapshot", name, "before")
    write(server, name, "second")
    server.lxc("restore", name, "before")
    state = server.get(f"/1.0/containers/{name}/state")
    assert state["status"] == "Running" and state["pid"] != first
    assert mark(server, name) == "first"
    assert server.lxc("exec", "-T", name, "--", "cat", "/root/mark").stdout == b"first"
    assert b"before" in server.lxc("info", name).stdout


def test_snapshots_follow_container_rename_and_delete(server: Daemon, name: str) -> None:
    server.post(f"/1.0/containers/{name}/snapshots", {"name": "before"})
    server.post(f"/1.0/containers/{name}", {"name": f"{name}-new"})
    assert snapshots(server, f"{name}-new") == ["before"]
    assert server.get(f"/1.0/containers/{name}-new/snapshots/before")["name"] == f"{name}-new/before"
    assert not folder(server, name).exists()
    write(server, f"{name}-new", "second")
    server.put(f"/1.0/containers/{name}-new", {"restore": "before"})
    assert mark(server, f"{name}-new") == "first"
    server.delete(f"/1.0/containers/{name}-new")
    assert not folder(server, f"{name}-new").exists()
    assert server.request("GET", f"/1.0/containers/{name}-new/snapshots")[0] == 404


def test_invalid_snapshot_request_fails_with_lxd_error_message(server: Daemon, name: str) -> None:
    here = f"/1.0/containers/{name}"
    server.post(f"{here}/snapshots", {"name": "before"})
    server.post(f"{here}/snapshots", {"name": "other"})
    for method, path, body, message in [
        ("POST", f"{here}/snapshots", {"name": "a/b"}, 'Invalid snapshot name: Cannot contain "/"'),
        ("POST", f"{here}/snapshots", {"name": ".."}, "Invalid snapshot name: '..'"),
        (
            "POST",
            f"{here}/snapshots",
            {"name": "before"},
            'Failed creating instance snapshot record "before": Add snapshot info',
        ),
        (
            *("POST", f"{here}/snapshots", {"name": "s", "stateful": True}),
            "Unable to create a stateful snapshot. The instance isn't running",
        ),
        ("POST", f"{here}/snapshots/before", {"name": "a/b"}, 'Invalid snapshot name: Cannot contain "/"'),
        ("POST", f"{here}/snapshots/before", {"name": ""}, "Snapshot name must not be empty"),
        ("POST", f"{here}/snapshots/before", {"name": "other"}, f"Name '{name}/other' already in use"),
        ("POST", f"{here}/snapshots/before", {"migration": True}, "A new name for the container must be provided"),
        ("POST", f"{here}/snapshots/nobody", {"name": "x"}, 'Failed to fetch snapshot "nobody" of instance'),
        ("DELETE", f"{here}/snapshots/nobody", None, 'Failed to fetch snapshot "nobody" of instance'),
        ("GET", f"{here}/snapshots/nobody", None, 'Failed to fetch snapshot "nobody" of instance'),
        ("PUT", f"{here}/snapshots/nobody", {}, 'Failed to fetch snapshot "nobody" of instance'),
        ("PUT", here, {"restore": "nobody"}, f"Snapshot {name}/nobody does not exist"),
        (
            *("PUT", here, {"restore": "before", "stateful": True}),
            "Stateful snapshot restore requested by snapshot is stateless",
        ),
        ("PATCH", here, {"restore": "before"}, "Can't call PATCH in restore mode."),
    ]:
        with pytest.raises(ApiError) as refusal:
            server.call(method, path, body)
        assert str(refusal.value).startswith(message)
    assert snapshots(server, name) == ["before", "other"]


@pytest.mark.extension("container_protection_delete")
def test_delete_protection_does_not_cover_snapshots(server: Daemon, name: str) -> None:
    server.patch(f"/1.0/containers/{name}", {"config": {"security.protection.delete": "true"}})
    server.post(f"/1.0/containers/{name}/snapshots", {"name": "before"})
    status, headers, _ = server.request("DELETE", f"/1.0/containers/{name}")
    assert status == 202
    server.get(f"{headers['location']}/wait")  # Until then, the container is busy.
    with pytest.raises(ApiError, match="^Container is protected"):
        server.delete(f"/1.0/containers/{name}")
    server.delete(f"/1.0/containers/{name}/snapshots/before")
    assert mark(server, name) == "first" and snapshots(server, name) == []
    server.patch(f"/1.0/containers/{name}", {"config": {"security.protection.delete": "false"}})
    server.delete(f"/1.0/containers/{name}")
    assert server.request("GET", f"/1.0/containers/{name}")[0] == 404


def test_snapshot_does_not_take_over_foreign_data(server: Daemon, name: str) -> None:
    foreign = folder(server, name) / "before"
    foreign.mkdir(parents=True)
    with pytest.raises(ApiError, match="orphaned volume already exists for .*Move .*/before out of the pool"):
        server.post(f"/1.0/containers/{name}/snapshots", {"name": "before"})
    assert foreign.exists() and snapshots(server, name) == []
    assert server.get("/internal/cluster/status")["unknown"] == [str(foreign)]
    foreign.rmdir()
    foreign.parent.rmdir()


# Daemon crashes during a snapshot operation.


@pytest.fixture(scope="module")
def large(server: Daemon) -> Iterator[str]:
    """A container large enough to interrupt its copy."""
    done = server.call("POST", "/1.0/images", unified(assemble(find_busybox(), padding=160), compress=False))
    source = {"type": "image", "fingerprint": done["metadata"]["fingerprint"]}
    server.post("/1.0/containers", {"name": "large", "source": source, "config": {"user.a": "1"}})
    yield "large"
    server.lxc("delete", "--force", "large", check=False)


def restart(server: Daemon) -> None:
    """Kill the daemon with SIGKILL and start it again."""
    server.kill()
    server.start().wait_ready()


@pytest.mark.release
def test_interrupted_snapshot_is_rolled_back(server: Daemon, large: str) -> None:
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": "5MB"}})
    assert server.request("POST", f"/1.0/containers/{large}/snapshots", {"name": "cut"})[0] == 202
    within(10, "copying", lambda: (folder(server, large) / "cut/rootfs").exists())
    restart(server)
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": ""}})
    within(5, "the volume is deleted", lambda: not folder(server, large).exists())
    within(5, "the name is released", lambda: server.post(f"/1.0/containers/{large}/snapshots", {"name": "cut"}))
    server.delete(f"/1.0/containers/{large}/snapshots/cut")


@pytest.mark.release
def test_interrupted_snapshot_delete_is_completed(server: Daemon, large: str) -> None:
    server.post(f"/1.0/containers/{large}/snapshots", {"name": "gone"})
    assert server.request("DELETE", f"/1.0/containers/{large}/snapshots/gone")[0] == 202
    restart(server)
    if snapshots(server, large):  # The deletion either completed or never started.
        server.delete(f"/1.0/containers/{large}/snapshots/gone")
    within(5, "the volume is deleted", lambda: not folder(server, large).exists())


@pytest.mark.slow
def test_interrupted_restore_is_completed(server: Daemon, large: str) -> None:
    server.post(f"/1.0/containers/{large}/snapshots", {"name": "whole"})
    server.put(f"/1.0/containers/{large}/state", {"action": "start"})
    write(server, large, "second")
    server.patch(f"/1.0/containers/{large}", {"config": {"user.a": "2"}})
    assert server.request("PUT", f"/1.0/containers/{large}", {"restore": "whole"})[0] == 202
    notes = server.directory / "notes/snapshots"
    within(
        10,
        "the restore's intent record exists",
        lambda: any(b"restore" in note.read_bytes() for note in notes.glob("[!.]*")),
    )
    restart(server)
    within(
        30,
        "the container is restarted",
        lambda: server.get(f"/1.0/containers/{large}")["status"] == "Running",
    )
    assert server.get(f"/1.0/containers/{large}")["config"]["user.a"] == "1"
    assert server.request("GET", f"/1.0/containers/{large}/files?path=/root/mark")[0] == 404
    server.put(f"/1.0/containers/{large}/state", {"action": "stop", "force": True})


@pytest.mark.release
def test_exec_works_while_snapshots_are_taken(server: Daemon, name: str) -> None:
    """Each snapshot freezes the container briefly, which clients must not notice."""
    server.lxc("start", name)
    over = threading.Event()
    seen: list[tuple[int, str]] = []

    def use() -> None:
        while not over.is_set():
            status = server.get(f"/1.0/containers/{name}")["status"]
            seen.append((server.lxc("exec", "-T", name, "--", "true", check=False).returncode, status))

    user = threading.Thread(target=use)
    user.start()
    try:
        for number in range(200):
            if number >= 20 and len(seen) > 5:
                break
            server.post(f"/1.0/containers/{name}/snapshots", {"name": f"s{number}"})
    finally:
        over.set()
        user.join()
    assert len(seen) > 5
    assert set(seen) == {(0, "Running")}


_PLACES = ("bin", "etc", "root", "tmp", "usr", "var")
_LOCKSTEP = f"i=0; while :; do i=$((i + 1)); for place in {' '.join(_PLACES)}; do echo $i >/$place/count; done; done"


@pytest.mark.slow
@pytest.mark.parametrize("megabytes", [0, 400], ids=["small", "large"])
@pytest.mark.parametrize("what", ["snapshot", "copy"])
@pytest.mark.ci_cases("copy-small")
def test_copy_of_running_container_is_point_in_time(server: Daemon, name: str, what: str, megabytes: int) -> None:
    """A small container is frozen for the whole copy, a large one only for the last pass."""
    server.lxc("start", name)
    server.lxc("exec", "-T", name, "--", "dd", "if=/dev/zero", "of=/root/ballast", "bs=1M", f"count={megabytes}")
    server.lxc("exec", "-T", name, "--", "sh", "-c", f"({_LOCKSTEP}) >/dev/null 2>&1 &")
    volumes = server.directory / "storage-pools/default"
    within(10, "every file is written", (volumes / f"containers/{name}/rootfs/{_PLACES[-1]}/count").exists)
    for number in range(3):
        copied = f"{name[:40]}-{what}{number}"
        if what == "snapshot":
            server.post(f"/1.0/containers/{name}/snapshots", {"name": copied})
            created = volumes / "snapshots" / name / copied
        else:
            server.post("/1.0/containers", {"name": copied, "source": {"type": "copy", "source": name}})
            created = volumes / "containers" / copied
        texts = [(created / f"rootfs/{place}/count").read_text() for place in _PLACES]
        if what == "copy":
            server.lxc("delete", copied)
        counts = [int(text) for text in texts if text]
        assert sorted(counts, reverse=True) == counts
        assert (
            counts[0] - counts[-1] <= 1 and len(counts) >= len(_PLACES) - 1
        )  # One file may be truncated and not yet rewritten.
    assert server.get(f"/1.0/containers/{name}")["status"] == "Running"


@pytest.mark.slow
def test_restore_attaches_the_same_volume_under_its_new_name(server: Daemon, name: str) -> None:
    volumes = "/1.0/storage-pools/default/volumes/custom"
    server.post(volumes, {"name": "rows"})
    server.lxc("storage", "volume", "attach", "default", "rows", name, "/rows")
    server.lxc("snapshot", name, "attached")
    server.post(f"{volumes}/rows", {"name": "renamed"})
    server.post(volumes, {"name": "rows"})
    server.lxc("restore", name, "attached")
    assert server.get(f"/1.0/instances/{name}")["devices"]["rows"]["source"] == "renamed"
    server.lxc("config", "device", "remove", name, "rows")
    for volume in ("rows", "renamed"):
        server.delete(f"{volumes}/{volume}")
