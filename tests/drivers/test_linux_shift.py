"""Shifting the ownership of directory trees, and probing for ID-mapped mounts."""

import errno
import os
import stat
import struct
import time
import tracemalloc
from pathlib import Path

import pytest

from lxdnode.drivers.linux.idmap import IdMapEntry, Range, supports_idmapped_mount
from lxdnode.drivers.linux.idmap_shift import shift
from tests.harness.namespaces import run
from tests.harness.overlays import unmappable

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A tree with files of several owners, a symlink that points outside it and a setuid program."""
    root = tmp_path / "rootfs"
    (root / "home/user").mkdir(parents=True)
    (root / "home/user/file").write_text("x")
    (root / "su").write_text("x")
    (root / "out").symlink_to("/etc/passwd")
    os.chown(root / "home/user", 1000, 1001)
    os.chown(root / "home/user/file", 1000, 1001)
    (root / "su").chmod(0o4755)
    return root


def owners(root: Path) -> dict[str, tuple[int, int, int]]:
    """Return the owner, group and mode of every file by relative path."""
    result = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        result[str(path.relative_to(root))] = (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
    return result


def test_shift_round_trip(tree: Path) -> None:
    before, outside = owners(tree), Path("/etc/passwd").stat()
    entries = Range(500_000, 65_536).full_map()
    shift(tree, (), entries)
    assert owners(tree) == {path: (500_000 + uid, 500_000 + gid, mode) for path, (uid, gid, mode) in before.items()}
    shift(tree, entries, ())
    assert owners(tree) == before
    assert Path("/etc/passwd").stat().st_uid == outside.st_uid


def test_shift_includes_acls_and_file_capabilities(tree: Path) -> None:
    """A program keeps its file capabilities, which then belong to container root."""
    program, entries = tree / "home/user/file", Range(500_000, 65_536).full_map()
    run("setfacl", "-m", "u:7:r,g:8:rw", str(program))
    run("setfacl", "-d", "-m", "g:4:rx", str(tree / "home"))
    run("setcap", "cap_net_raw+ep", str(program))
    before = [run("getfacl", "-n", str(path)) for path in (program, tree / "home")]
    shift(tree, (), entries)
    assert "user:500007:r--\ngroup::r--\ngroup:500008:rw-" in run("getfacl", "-n", str(program))
    assert "default:group:500004:r-x" in run("getfacl", "-n", str(tree / "home"))
    assert run("getcap", "-n", str(program)).endswith("cap_net_raw=ep [rootid=500000]\n")
    shift(tree, entries, ())
    assert [run("getfacl", "-n", str(path)) for path in (program, tree / "home")] == before
    assert run("getcap", "-n", str(program)).endswith("cap_net_raw=ep\n")


def test_shift_handles_very_deep_trees(tree: Path) -> None:
    bottom = os.open(tree, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("d", dir_fd=bottom)
        above, bottom = bottom, os.open("d", os.O_RDONLY, dir_fd=bottom)
        os.close(above)
    os.close(bottom)
    shift(tree, (), Range(500_000, 65_536).full_map())
    assert run("find", str(tree), "-uid", "-500000") == ""
    run("rm", "-r", str(tree))


def test_hard_linked_file_is_shifted_once(tree: Path) -> None:
    (tree / "home/other").hardlink_to(tree / "home/user/file")
    shift(tree, (), Range(500_000, 1_000_000).full_map())
    assert owners(tree)["home/other"][:2] == (501_000, 501_001)


@pytest.mark.parametrize("forth", [True, False])
def test_interrupted_shift_is_resumed(tree: Path, forth: bool) -> None:
    # The range includes its own host IDs, so a double shift raises no error.
    entries = Range(500_000, 1_000_000).full_map()
    old, new = ((), entries) if forth else (entries, ())
    if not forth:
        shift(tree, (), entries)
    before = owners(tree)
    shift(tree / "home/user", old, new)
    shift(tree, old, new, resumed=True)
    move = 500_000 if forth else -500_000
    assert owners(tree) == {path: (uid + move, gid + move, mode) for path, (uid, gid, mode) in before.items()}


def test_unmapped_ids_are_left_unchanged(tree: Path) -> None:
    """A file whose UID is beyond an isolated container's range keeps its owner for a wider map."""
    wide, narrow = Range(500_000, 1_000_000).full_map(), Range(700_000, 65_536).full_map()
    os.chown(tree / "home", 70_000, 0)
    before = owners(tree)
    shift(tree, (), narrow)
    assert owners(tree)["home"][:2] == (70_000, 700_000)
    shift(tree, narrow, ())
    assert owners(tree) == before
    shift(tree, (), wide)
    assert owners(tree)["home"][:2] == (570_000, 500_000)


def test_idmapped_mount_support_is_probed(tmp_path: Path) -> None:
    assert supports_idmapped_mount(Path("/dev/shm"))
    assert supports_idmapped_mount(tmp_path)
    with unmappable(tmp_path) as mounted:
        assert not supports_idmapped_mount(mounted)


def test_shift_ignores_unreadable_file_capabilities(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older kernels let any user set empty capabilities on a file, and reading them then fails with EINVAL."""

    def refuse(*arguments: object, **options: object) -> bytes:
        raise OSError(errno.EINVAL, "Invalid argument")

    run("setcap", "cap_net_raw+ep", str(tree / "su"))
    monkeypatch.setattr(os, "getxattr", refuse)
    shift(tree, (), Range(500_000, 65_536).full_map())
    assert owners(tree)["su"] == (500_000, 500_000, 0o4755)


def test_shift_of_long_acls_with_long_idmap_is_fast(tmp_path: Path) -> None:
    """A remote server chooses both, and daemon startup waits for the shift. Regression: 0.25 s per file."""
    long = tuple(IdMapEntry(True, True, Hostid=1000 + 2 * number, Nsid=number, Maprange=1) for number in range(680))

    def acl(users: range) -> bytes:
        entries = [(1, 2**32 - 1), *((2, user) for user in users), *((tag, 2**32 - 1) for tag in (4, 16, 32))]
        return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", tag, 7, id) for tag, id in entries)

    for number in range(20):
        (tmp_path / str(number)).touch()
        os.setxattr(tmp_path / str(number), "system.posix_acl_access", acl(range(1560, 2360, 2)))
    before = time.process_time()
    shift(tmp_path, long, ())
    assert time.process_time() - before < 1
    assert os.getxattr(tmp_path / "0", "system.posix_acl_access") == acl(range(280, 680))


def test_shift_memory_does_not_grow_with_hard_links(tmp_path: Path) -> None:
    """Regression: each link cost 1 kB, again at every daemon startup while the shift was unfinished."""
    (tmp_path / "file").touch()
    for number in range(5000):
        os.link(tmp_path / "file", tmp_path / f"\U0001f600{number:0250}")
    tracemalloc.start()
    try:
        shift(tmp_path, (), Range(500_000, 65_536).full_map())
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert (tmp_path / "file").stat().st_uid == 500_000


def test_shift_changes_the_owner_of_immutable_files_and_keeps_their_flags(tree: Path) -> None:
    protected = [str(tree / "home/user"), str(tree / "home/user/file")]
    run("chattr", "+i", *protected)
    try:
        shift(tree, (), Range(500_000, 65_536).full_map())
        assert owners(tree)["home/user/file"][:2] == (501_000, 501_001)
        with pytest.raises(PermissionError):
            (tree / "home/user/file").write_text("y")
    finally:
        run("chattr", "-i", *protected)
