"""Copying containers and snapshots on one server, within a pool and between pools."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Daemon

VOLUMES = "/1.0/storage-pools/default/volumes/container"


@pytest.fixture(scope="module")
def other_pool(server: Daemon) -> str:
    """A second dir pool."""
    server.post("/1.0/storage-pools", {"name": "other", "driver": "dir"})
    return "other"


@pytest.fixture
def name(server: Daemon, request: pytest.FixtureRequest) -> Iterator[str]:
    """An empty container whose `/mark` contains `now`, and `one` and `two` in the snapshots of those names."""
    created = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    server.post("/1.0/containers", {"name": created, "source": {"type": "none"}, "config": {"user.at": "start"}})
    for moment in ("one", "two", "now"):
        server.call("POST", f"/1.0/containers/{created}/files?path=/mark", moment.encode())
        server.patch(f"/1.0/containers/{created}", {"config": {"user.at": moment}})
        if moment != "now":
            server.post(f"/1.0/containers/{created}/snapshots", {"name": moment})
    yield created
    for one in (created, f"{created}-copy"):
        server.lxc("delete", "--force", one, check=False)


def copy(server: Daemon, source: str, name: str, container_only: bool = False, **fields: object) -> None:
    """Copy a container or a snapshot."""
    asked = {"type": "copy", "source": source, "container_only": container_only}
    server.post("/1.0/containers", {"name": name, "source": asked} | fields)


def mark(server: Daemon, name: str) -> str:
    """Read the container's marker file."""
    return server.request("GET", f"/1.0/containers/{name}/files?path=/mark")[2].decode()


def snapshots(server: Daemon, name: str) -> list[str]:
    """List the names of a container's snapshots."""
    return [url.rpartition("/")[2] for url in server.get(f"/1.0/containers/{name}/snapshots")]


def test_copy_includes_snapshots(server: Daemon, name: str) -> None:
    copy(server, name, f"{name}-copy")
    assert mark(server, f"{name}-copy") == "now"
    assert snapshots(server, f"{name}-copy") == ["one", "two"]
    for moment in ("one", "two"):
        of_source, of_copy = (server.get(f"/1.0/containers/{one}/snapshots/{moment}") for one in (name, f"{name}-copy"))
        assert of_copy == of_source | {"name": f"{name}-copy/{moment}"}
    server.put(f"/1.0/containers/{name}-copy", {"restore": "one"})
    assert (mark(server, f"{name}-copy"), mark(server, name)) == ("one", "now")


def test_copy_keeps_config_except_volatile_keys(server: Daemon, name: str) -> None:
    server.patch(f"{VOLUMES}/{name}", {"config": {"user.a": "b"}})
    copy(server, name, f"{name}-copy", config={"user.more": "1"}, description="a copy")
    was, now = (server.get(f"/1.0/containers/{one}") for one in (name, f"{name}-copy"))
    assert now["config"]["user.at"] == "now" and now["config"]["user.more"] == "1"
    assert now["config"]["volatile.apply_template"] == "copy"
    assert now["config"]["volatile.eth0.hwaddr"] != was["config"]["volatile.eth0.hwaddr"]
    assert (now["description"], now["ephemeral"], now["profiles"]) == ("a copy", False, ["default"])
    assert server.get(f"{VOLUMES}/{name}-copy")["config"] == {"user.a": "b"}


@pytest.mark.extension("container_only_migration")
def test_container_only_copy_omits_snapshots(server: Daemon, name: str) -> None:
    copy(server, name, f"{name}-copy", container_only=True)
    assert mark(server, f"{name}-copy") == "now"
    assert snapshots(server, f"{name}-copy") == []


def test_snapshot_is_copied_to_new_container(server: Daemon, name: str) -> None:
    server.lxc("copy", f"{name}/one", f"{name}-copy")
    assert mark(server, f"{name}-copy") == "one"
    assert server.get(f"/1.0/containers/{name}-copy")["config"]["user.at"] == "one"
    assert snapshots(server, f"{name}-copy") == []


@pytest.mark.extension("container_local_cross_pool_handling")
def test_copy_to_another_pool_includes_snapshots(server: Daemon, name: str, other_pool: str) -> None:
    server.lxc("copy", name, f"{name}-copy", "--storage", other_pool)
    assert mark(server, f"{name}-copy") == "now"
    volumes = server.directory / "storage-pools/other"
    assert (volumes / f"containers/{name}-copy/rootfs/mark").read_text() == "now"
    assert (volumes / f"snapshots/{name}-copy/two/rootfs/mark").read_text() == "two"
    for one in ("", "/snapshots/one"):
        info = server.get(f"/1.0/containers/{name}-copy{one}")
        assert info["expanded_devices"]["root"]["pool"] == other_pool
    server.put(f"/1.0/containers/{name}-copy", {"restore": "one"})
    assert mark(server, f"{name}-copy") == "one"
    server.lxc("copy", f"{name}/two", f"{name}-again", "--storage", other_pool)
    assert mark(server, f"{name}-again") == "two"
    server.lxc("delete", f"{name}-again")


def test_move_to_another_pool_includes_snapshots(server: Daemon, name: str, other_pool: str) -> None:
    server.lxc("move", name, f"{name}-copy", "--storage", other_pool)
    assert server.request("GET", f"/1.0/containers/{name}")[0] == 404
    assert mark(server, f"{name}-copy") == "now"
    assert snapshots(server, f"{name}-copy") == ["one", "two"]


def test_copy_of_running_container_starts(server: Daemon, image: bytes, name: str) -> None:
    done = server.call("POST", "/1.0/images", image)
    fingerprint = done["metadata"]["fingerprint"]
    server.delete(f"/1.0/containers/{name}")
    server.post("/1.0/containers", {"name": name, "source": {"type": "image", "fingerprint": fingerprint}})
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    copy(server, name, f"{name}-copy")
    server.put(f"/1.0/containers/{name}-copy/state", {"action": "start"})
    assert server.lxc("exec", "-T", f"{name}-copy", "--", "hostname").stdout.decode().strip() == f"{name}-copy"
    # Its first start rendered the templates of the trigger `copy`.
    rendered = server.request("GET", f"/1.0/containers/{name}-copy/files?path=/etc/hostname")[2]
    assert rendered.decode().strip() == f"{name}-copy"
    assert "volatile.apply_template" not in server.get(f"/1.0/containers/{name}-copy")["config"]


def test_invalid_copy_fails_with_lxd_error_message(server: Daemon, name: str) -> None:
    more: Any
    for source, more, message in [
        ("", {}, "Must specify a source instance"),
        ("nobody", {}, "Instance not found"),
        (f"{name}/nobody", {}, 'Failed to fetch snapshot "nobody" of instance'),
        (
            *(name, {"stateful": True}),
            f'Copying stateful instances requires that source "{name}" and target "{name}-copy" name be identical',
        ),
        (name, {"profiles": ["nobody"]}, 'Requested profile "nobody" doesn\'t exist'),
    ]:
        with pytest.raises(ApiError) as refusal:
            copy(server, source, f"{name}-copy", **more)
        assert str(refusal.value).startswith(message)
    with pytest.raises(ApiError, match='This "instances" entry already exists$'):
        copy(server, name, name)
    assert server.request("GET", f"/1.0/containers/{name}-copy")[0] == 404
