"""File access in containers: paths cannot escape the rootfs, and owners are those that the container sees."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.drivers.linux.files import Attributes, Root, Status
from lxdnode.drivers.linux.idmap import IdMap, host_range
from tests.harness.lxc_runtime import RuntimeHost
from tests.harness.overlays import overlay

Open = Callable[[], Root]


def write(root: Root, path: str, content: bytes, *, append: bool = False, **attributes: int) -> None:
    descriptor = root.create(path, Attributes(**attributes), append)
    with open(descriptor, "wb") as file:
        file.write(content)


def read(root: Root, path: str) -> bytes:
    descriptor, _ = root.open(path)
    with open(descriptor, "rb") as file:
        return file.read()


@pytest.fixture(params=["running", "stopped", "shifted"])
async def opened(request: pytest.FixtureRequest, runtime: RuntimeHost, tmp_path: Path) -> Open:
    """A function that opens a container's root: running with an ID-mapped root, stopped, or shifted on disk."""
    host = host_range()
    assert host is not None
    configuration = runtime.configure()
    if request.param == "running":
        running = await runtime.start(configuration)
        return lambda: Root(Path(f"/proc/{running.init.pid}/root"), configuration.idmap)
    if request.param == "stopped":
        return lambda: Root(configuration.rootfs, ())
    return lambda: Root(_shifted(configuration.rootfs, host.base), host.full_map())


def _shifted(rootfs: Path, base: int) -> Path:
    for path in (rootfs, *rootfs.rglob("*")):
        os.chown(path, base, base, follow_symlinks=False)
    return rootfs


async def test_new_files_belong_to_root_by_default(opened: Open) -> None:
    with opened() as root:
        write(root, "/root/plain", b"hello")
        assert root.status("/root/plain") == Status("file", 0, 0, 0o640, 5)
        write(root, "/root/given", b"hello", uid=1000, gid=1001, mode=0o755)
        assert root.status("/root/given") == Status("file", 1000, 1001, 0o755, 5)
        root.make_directory("/root/folder", Attributes())
        assert root.status("/root/folder").mode == 0o750
        write(root, "/root/folder/in", b"")
        assert root.list("/root/folder") == ["in"]


async def test_existing_file_keeps_unspecified_attributes(opened: Open) -> None:
    with opened() as root:
        write(root, "/root/file", b"one", uid=5, gid=6, mode=0o600)
        write(root, "/root/file", b"two\n")
        write(root, "/root/file", b"three", append=True, mode=0o644)
        assert root.status("/root/file") == Status("file", 5, 6, 0o644, 9)
        assert read(root, "/root/file") == b"two\nthree"
        root.make_directory("/root", Attributes(uid=7, gid=8))
        assert (root.status("/root").uid, root.status("/root").gid) == (7, 8)


async def test_file_can_be_created_in_directory_of_other_user(opened: Open) -> None:
    with opened() as root:
        root.make_directory("/home/user", Attributes(uid=1000, gid=1000, mode=0o700))
        write(root, "/home/user/mine", b"", uid=1000)
        assert root.status("/home/user/mine").uid == 1000


async def test_symlinks_resolve_inside_container(opened: Open) -> None:
    with opened() as root:
        root.make_symlink("/root/abs", "/etc/passwd", Attributes())
        root.make_symlink("/root/up", "../../../../../../../../etc/passwd", Attributes())
        root.make_symlink("/root/host", "/proc/1/root/etc/shadow", Attributes())
        assert root.status("/root/abs").type == "symlink"
        assert root.read_link("/root/up") == "../../../../../../../../etc/passwd"
        root.make_symlink("/root/folder", "/etc", Attributes())
        assert read(root, "/root/folder/passwd") == read(root, "/etc/passwd")
        assert read(root, "../../../etc/passwd") == read(root, "/etc/passwd")
        write(root, "/root/abs", b"changed\n")
        assert read(root, "/etc/passwd") == b"changed\n"
        for link, target in (("/root/near", "made"), ("/root/far", "/etc/made")):
            root.make_symlink(link, target, Attributes())
            write(root, link, b"through a link")
            assert read(root, str(Path("/root") / target)) == b"through a link"
        with pytest.raises(OSError):  # ELOOP in a running container, ENOENT without /proc.
            write(root, "/root/host", b"")


async def test_delete_files_directories_and_symlinks(opened: Open) -> None:
    with opened() as root:
        root.make_directory("/root/folder", Attributes())
        write(root, "/root/folder/file", b"")
        with pytest.raises(OSError, match="not empty"):
            root.delete("/root/folder")
        root.delete("/root/folder/file")
        root.delete("/root/folder")
        root.make_symlink("/root/dangling", "/nowhere", Attributes())
        root.delete("/root/dangling")
        for path in ("/root/folder", "/root/dangling", "/root/never"):
            with pytest.raises(FileNotFoundError):
                root.status(path)


async def test_missing_parent_and_wrong_file_type_raise_errors(opened: Open) -> None:
    with opened() as root:
        with pytest.raises(FileNotFoundError):
            write(root, "/no/such/parent", b"")
        with pytest.raises(IsADirectoryError):
            write(root, "/root", b"")
        with pytest.raises(NotADirectoryError):
            root.list("/etc/passwd")


async def test_fifo_is_rejected_without_blocking(runtime: RuntimeHost) -> None:
    configuration = runtime.configure()
    os.mkfifo(configuration.rootfs / "root/pipe")
    empty: IdMap = ()
    with Root(configuration.rootfs, empty) as root:
        with pytest.raises(OSError, match="Not a regular file"):
            root.open("/root/pipe")
        with pytest.raises(OSError):  # ENXIO: there is no reader.
            root.create("/root/pipe", Attributes())


@contextmanager
def elsewhere(script: str) -> Iterator[Root]:
    """Run a script in a new mount namespace and yield the root of that namespace."""
    command = ["unshare", "--mount", "sh", "-c", f"set -e; {script}; echo ready; exec sleep 60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == b"ready\n"
            with Root(f"/proc/{process.pid}/root", ()) as root:
                yield root
        finally:
            process.kill()


def test_host_overlay_is_allowed_but_container_overlay_is_not(tmp_path: Path) -> None:
    """A pool may be on a host overlay. In the container's own overlay, container root could serve the files."""
    with overlay(tmp_path) as merged:
        (merged / "file").write_text("here")
        with elsewhere("true") as root:
            assert read(root, f"{merged}/file") == b"here"
        (tmp_path / "own").mkdir()
        options = f"lowerdir={tmp_path}/lower:{tmp_path}/own"
        with elsewhere(f"mount -t overlay overlay -o {options} {tmp_path}/own") as root:
            (tmp_path / "lower/other").touch()
            with pytest.raises(PermissionError, match="overlay"):
                read(root, f"{tmp_path}/own/other")
            with pytest.raises(PermissionError, match="overlay"):
                write(root, f"{tmp_path}/own/new", b"")


async def test_sysctl_denied_to_container_root_is_not_readable(runtime: RuntimeHost) -> None:
    """The kernel checks the caller's effective UID, regardless of its capabilities."""
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    with Root(f"/proc/{running.init.pid}/root", configuration.idmap) as root, pytest.raises(PermissionError):
        root.read("/proc/sys/kernel/cad_pid", 100)
