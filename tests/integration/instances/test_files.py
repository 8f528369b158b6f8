"""The file API and `lxc file` on running and stopped containers."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Daemon
from tests.harness.namespaces import run


@pytest.fixture(scope="module", params=["running", "stopped", "privileged"])
def container(request: pytest.FixtureRequest, server: Daemon, image: bytes) -> Iterator[str]:
    """A running, a stopped or a privileged container."""
    images = server.get("/1.0/images")
    if not images:
        server.call("POST", "/1.0/images", image)
        images = server.get("/1.0/images")
    source = {"type": "image", "fingerprint": images[0].rpartition("/")[2]}
    config = {"security.privileged": "true"} if request.param == "privileged" else {}
    server.post("/1.0/containers", {"name": request.param, "source": source, "config": config})
    if request.param != "stopped":
        server.put(f"/1.0/containers/{request.param}/state", {"action": "start"})
    yield request.param
    server.lxc("delete", "--force", request.param)


def put(server: Daemon, container: str, path: str, content: bytes = b"", **headers: str) -> None:
    """Write to a path. Keyword arguments become `X-LXD-*` headers."""
    given = {f"X-LXD-{name}": value for name, value in headers.items()}
    server.call("POST", f"/1.0/containers/{container}/files?path={path}", content, given)


def get(server: Daemon, container: str, path: str) -> tuple[int, dict[str, str], bytes]:
    """Read a path and return the status, headers and body."""
    return server.request("GET", f"/1.0/containers/{container}/files?path={path}")


def test_file_round_trip_keeps_content_owner_and_mode(server: Daemon, container: str) -> None:
    content = os.urandom(5 << 20)
    put(server, container, "/root/big", content, uid="1000", gid="1001", mode="0640")
    status, headers, body = get(server, container, "/root/big")
    assert (status, body == content) == (200, True)
    assert headers["content-disposition"] == "inline;filename=big"
    info = {name: headers[f"x-lxd-{name}"] for name in ("uid", "gid", "mode", "type")}
    assert info == {"uid": "1000", "gid": "1001", "mode": "0640", "type": "file"}
    assert headers["content-length"] == str(len(content))


def test_file_range_request(server: Daemon, container: str) -> None:
    url = f"/1.0/containers/{container}/files?path=/root/parts"
    for content in (b"0123456789", os.urandom(2 << 20)):  # One is read in one piece, the other is streamed.
        put(server, container, "/root/parts", content)
        for asked, first, last in (
            ("2-4", 2, 4),
            ("7-", 7, len(content) - 1),
            ("-3", len(content) - 3, len(content) - 1),
        ):
            status, headers, body = server.request("GET", url, headers={"Range": f"bytes={asked}"})
            assert (status, body) == (206, content[first : last + 1])
            assert headers["content-range"] == f"bytes {first}-{last}/{len(content)}"
        assert server.request("GET", url, headers={"Range": f"bytes={len(content)}-"})[0] == 416


def test_procfs_file_is_readable_while_running(server: Daemon, container: str) -> None:
    if container == "stopped":
        assert get(server, container, "/proc/version")[0] == 404
    else:
        assert get(server, container, "/proc/version")[2] == Path("/proc/version").read_bytes()


@pytest.mark.extension("directory_manipulation")
def test_directories_are_created_pushed_and_listed(server: Daemon, container: str, tmp_path: Path) -> None:
    put(server, container, "/root/folder", type="directory", mode="0711", uid="5")
    status, headers, _ = get(server, container, "/root/folder")
    assert status == 200
    assert (headers["x-lxd-type"], headers["x-lxd-mode"], headers["x-lxd-uid"]) == ("directory", "0711", "5")
    put(server, container, "/root/folder/file")
    put(server, container, "/", type="directory")  # An existing directory is left unchanged, also through a symlink.
    put(server, container, "/root/to-folder", b"folder", type="symlink")
    put(server, container, "/root/to-folder", type="directory", uid="6")
    assert get(server, container, "/root/folder")[1]["x-lxd-uid"] == "5"
    with pytest.raises(ApiError, match="File exists"):
        put(server, container, "/root/folder/file", type="directory")
    listed = server.get(f"/1.0/containers/{container}/files?path=/root/folder")
    assert listed == ["file"]
    (tmp_path / "tree/a/b").mkdir(parents=True)
    (tmp_path / "tree/a/b/deep").write_text("deep")
    server.lxc("file", "push", "-q", "-r", f"{tmp_path}/tree", f"{container}/root/")
    server.lxc("file", "push", "-q", "-p", f"{tmp_path}/tree/a/b/deep", f"{container}/root/made/on/the/way/deep")
    server.lxc("file", "pull", "-q", "-r", f"{container}/root/tree", f"{tmp_path}/back")
    assert (tmp_path / "back/tree/a/b/deep").read_text() == "deep"


@pytest.mark.extension("file_append")
def test_file_append(server: Daemon, container: str) -> None:
    put(server, container, "/root/log", b"one\n", write="append", mode="0600")
    put(server, container, "/root/log", b"two\n", write="append")
    _, headers, body = get(server, container, "/root/log")
    assert (body, headers["x-lxd-mode"]) == (b"one\ntwo\n", "0600")
    put(server, container, "/root/log", b"three\n")
    assert get(server, container, "/root/log")[2] == b"three\n"
    with pytest.raises(ApiError, match="^Bad file write mode: sideways$"):
        put(server, container, "/root/log", write="sideways")


@pytest.mark.extension("file_delete")
def test_delete_file_and_empty_directory(server: Daemon, container: str) -> None:
    put(server, container, "/root/gone", type="directory")
    put(server, container, "/root/gone/file")
    server.lxc("file", "delete", f"{container}/root/gone/file")
    server.delete(f"/1.0/containers/{container}/files?path=/root/gone")
    assert get(server, container, "/root/gone")[0] == 404
    with pytest.raises(ApiError, match="^Not Found. File '/root/gone' not found$"):
        server.delete(f"/1.0/containers/{container}/files?path=/root/gone")
    with pytest.raises(ApiError, match="not empty"):
        server.delete(f"/1.0/containers/{container}/files?path=/etc")


@pytest.mark.extension("file_symlinks")
def test_symlinks_are_created_and_pushed(server: Daemon, container: str, tmp_path: Path) -> None:
    put(server, container, "/root/link", b"/etc/passwd", type="symlink")
    put(server, container, "/root/link", b"/elsewhere", type="symlink")  # An existing symlink is left unchanged.
    put(server, container, "/root/link", b"through the link")
    assert get(server, container, "/etc/passwd")[2] == b"through the link"
    (tmp_path / "links").mkdir()
    (tmp_path / "links/relative").symlink_to("target")
    server.lxc("file", "push", "-q", "-r", f"{tmp_path}/links", f"{container}/root/")
    assert get(server, container, "/root/links/relative")[2] == b"target\n"


@pytest.mark.extension("file_get_symlink")
def test_reading_symlink_returns_its_target(server: Daemon, container: str, tmp_path: Path) -> None:
    put(server, container, "/root/shown", b"../etc/hostname", type="symlink")
    status, headers, body = get(server, container, "/root/shown")
    assert (status, headers["x-lxd-type"], body) == (200, "symlink", b"../etc/hostname\n")
    server.lxc("file", "pull", "-q", "-r", f"{container}/root/shown", f"{tmp_path}/pulled")


def test_pull_follows_a_chain_of_symlinks_across_directories(server: Daemon, container: str) -> None:
    put(server, container, "/root/zones", type="directory")
    put(server, container, "/root/zones/Zulu", b"zone")
    put(server, container, "/root/zones/UTC", b"Zulu", type="symlink")
    for name, target in ("absolute", b"/root/zones/UTC"), ("relative", b"zones/UTC"), ("long", b"zone-absolute"):
        put(server, container, f"/root/zone-{name}", target, type="symlink")
        assert server.lxc("file", "pull", f"{container}/root/zone-{name}", "-").stdout == b"zone"
    assert get(server, container, "/root/zones/UTC")[2] == b"Zulu\n"


@pytest.fixture
def small_file_system(server: Daemon, container: str) -> Iterator[None]:
    """A file system of 64 KiB at /small in the container."""
    put(server, container, "/small", type="directory")
    if container != "stopped":
        server.lxc("exec", container, "--", "mount", "-t", "tmpfs", "-o", "size=64k", "none", "/small")
        yield
        return
    assert server.process is not None
    enter = ("nsenter", f"--target={server.process.pid}", "--mount")
    path = f"{server.directory}/containers/{container}/rootfs/small"
    run(*enter, "mount", "-t", "tmpfs", "-o", "size=64k", "none", path)
    yield
    run(*enter, "umount", "--lazy", path)


@pytest.mark.usefixtures("small_file_system")
def test_no_space_error_names_the_file(server: Daemon, container: str) -> None:
    for size in (2**18, 2**22):  # In one piece, and in several.
        with pytest.raises(ApiError, match=r"^File '/small/x'.*: No space left on device$"):
            put(server, container, "/small/x", bytes(size))


def test_invalid_file_requests_are_rejected(server: Daemon, container: str) -> None:
    assert get(server, container, "/no/such")[0] == 404
    assert server.request("GET", f"/1.0/containers/{container}/files")[0] == 400
    headers: Any
    for path, headers, message in [
        ("/no/such/file", {}, "^Not Found. Directory '/no/such' does not exist in the instance$"),
        ("/etc", {}, "^Path already exists as a directory"),
        ("/root/x", {"type": "pipe"}, "^Bad file type: pipe$"),
    ]:
        with pytest.raises(ApiError, match=message):
            put(server, container, path, **headers)
    put(server, container, "/root/kept", b"kept")
    for kind in ("file", "directory", "symlink"):  # An unmapped owner must not create or truncate anything.
        for path in ("/root/kept", f"/root/no-{kind}"):
            with pytest.raises(ApiError, match="is outside the container's id map"):
                put(server, container, path, b"x", type=kind, uid=str(2**32))
    assert get(server, container, "/root/kept")[2] == b"kept"
    assert not [name for name in server.get(f"/1.0/containers/{container}/files?path=/root") if name.startswith("no-")]
    put(server, container, "/root/decimal", mode="420")  # Without a leading 0 it is decimal: 0644.
    assert get(server, container, "/root/decimal")[1]["x-lxd-mode"] == "0644"


@pytest.mark.parametrize("container", ["running", "privileged"], indirect=True)
def test_writes_to_kernel_file_systems_are_rejected(server: Daemon, container: str) -> None:
    """The kernel would perform such a write with the privileges of host root."""
    put(server, container, "/root/innocent", b"/proc/sys/kernel/hostname", type="symlink")
    before = Path("/proc/sys/kernel/hostname").read_text()
    for path in ("/root/innocent", "/proc/sys/kernel/hostname", "/proc/sys/vm/swappiness"):
        with pytest.raises(ApiError, match="Writing to kernel file systems|Read-only"):
            put(server, container, path, b"1")
    for path in ("/proc/folder", "/sys/fs/cgroup/folder"):
        with pytest.raises(ApiError, match="Writing to kernel file systems|Read-only"):
            put(server, container, path, type="directory")
    assert Path("/proc/sys/kernel/hostname").read_text() == before
    assert server.lxc("exec", "-T", container, "--", "hostname").stdout.decode().strip() == container


def test_paths_cannot_escape_container_root(server: Daemon, container: str) -> None:
    put(server, container, "/root/out", b"/proc/1/root", type="symlink")
    put(server, container, "/root/up", b"../../../../../../../../..", type="symlink")
    own = get(server, container, "/etc/hostname")[2]
    assert get(server, container, "/root/up/etc/hostname")[2] == own
    assert get(server, container, "../../../etc/hostname")[2] == own
    assert get(server, container, "/root/out/etc/hostname")[0] in (404, 500)
