"""Owners of whole trees, where the kernel maps them by the mount and where files must be changed."""

import errno
import os
import stat
import struct
import time
import tracemalloc
from pathlib import Path

import pytest

from lxdnode.drivers.host.idmap import Entry, Range, can_map
from lxdnode.drivers.host.shift import shift
from tests.harness.namespaces import run
from tests.harness.overlays import unmappable

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="owners are root's to change")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A tree with files of several owners, a link that leads out, and a set-user-id program."""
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
    """Owner, group and mode of everything, by relative path."""
    found = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        found[str(path.relative_to(root))] = (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
    return found


def test_a_tree_is_shifted_and_back(tree: Path) -> None:
    before, outside = owners(tree), Path("/etc/passwd").stat()
    entries = Range(500_000, 65_536).whole()
    shift(tree, (), entries)
    assert owners(tree) == {path: (500_000 + uid, 500_000 + gid, mode) for path, (uid, gid, mode) in before.items()}
    shift(tree, entries, ())
    assert owners(tree) == before
    assert Path("/etc/passwd").stat().st_uid == outside.st_uid


def test_acls_and_capabilities_come_along(tree: Path) -> None:
    """A program keeps its capabilities, which are those of the container's root user then."""
    program, entries = tree / "home/user/file", Range(500_000, 65_536).whole()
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


def test_directories_may_be_as_deep_as_anybody_likes(tree: Path) -> None:
    bottom = os.open(tree, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("d", dir_fd=bottom)
        above, bottom = bottom, os.open("d", os.O_RDONLY, dir_fd=bottom)
        os.close(above)
    os.close(bottom)
    shift(tree, (), Range(500_000, 65_536).whole())
    assert run("find", str(tree), "-uid", "-500000") == ""
    run("rm", "-r", str(tree))


def test_a_file_with_two_names_is_shifted_once(tree: Path) -> None:
    (tree / "home/other").hardlink_to(tree / "home/user/file")
    shift(tree, (), Range(500_000, 1_000_000).whole())
    assert owners(tree)["home/other"][:2] == (501_000, 501_001)


@pytest.mark.parametrize("forth", [True, False])
def test_a_shift_that_broke_off_is_finished(tree: Path, forth: bool) -> None:
    entries = Range(500_000, 1_000_000).whole()  # It holds its own host ids: twice shifted is no error.
    old, new = ((), entries) if forth else (entries, ())
    if not forth:
        shift(tree, (), entries)
    before = owners(tree)
    shift(tree / "home/user", old, new)
    shift(tree, old, new, resumed=True)
    move = 500_000 if forth else -500_000
    assert owners(tree) == {path: (uid + move, gid + move, mode) for path, (uid, gid, mode) in before.items()}


def test_what_a_map_does_not_hold_stays_as_it_is(tree: Path) -> None:
    """A file of a user above the range of an isolated container is there again for the one that has made it."""
    wide, narrow = Range(500_000, 1_000_000).whole(), Range(700_000, 65_536).whole()
    os.chown(tree / "home", 70_000, 0)
    before = owners(tree)
    shift(tree, (), narrow)
    assert owners(tree)["home"][:2] == (70_000, 700_000)
    shift(tree, narrow, ())
    assert owners(tree) == before
    shift(tree, (), wide)
    assert owners(tree)["home"][:2] == (570_000, 500_000)


def test_the_kernel_is_asked_whether_it_can_map_owners(tmp_path: Path) -> None:
    assert can_map(Path("/dev/shm"))
    assert can_map(tmp_path)
    with unmappable(tmp_path) as mounted:
        assert not can_map(mounted)


def test_capabilities_that_cannot_be_read_hold_nothing_up(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older kernels let any account give its file empty ones, and then answer so."""

    def refuse(*arguments: object, **options: object) -> bytes:
        raise OSError(errno.EINVAL, "Invalid argument")

    run("setcap", "cap_net_raw+ep", str(tree / "su"))
    monkeypatch.setattr(os, "getxattr", refuse)
    shift(tree, (), Range(500_000, 65_536).whole())
    assert owners(tree)["su"] == (500_000, 500_000, 0o4755)


def test_a_long_map_does_not_multiply_the_work_for_long_acls(tmp_path: Path) -> None:
    """Another server chooses both. An empty file took a quarter of a second, and a daemon that starts waits for all."""
    long = tuple(Entry(True, True, Hostid=1000 + 2 * number, Nsid=number, Maprange=1) for number in range(680))

    def acl(users: range) -> bytes:
        entries = [(1, 2**32 - 1), *((2, user) for user in users), *((tag, 2**32 - 1) for tag in (4, 16, 32))]
        return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", tag, 7, id) for tag, id in entries)

    for number in range(20):
        (tmp_path / str(number)).touch()
        os.setxattr(tmp_path / str(number), "system.posix_acl_access", acl(range(1560, 2360, 2)))
    before = time.process_time()
    shift(tmp_path, long, ())
    assert time.process_time() - before < 0.3
    assert os.getxattr(tmp_path / "0", "system.posix_acl_access") == acl(range(280, 680))


def test_the_names_of_many_files_are_not_kept_in_memory(tmp_path: Path) -> None:
    """Each link took a kilobyte of the daemon's, also at each of its starts while the shift was unfinished."""
    (tmp_path / "file").touch()
    for number in range(5000):
        os.link(tmp_path / "file", tmp_path / f"\U0001f600{number:0250}")
    tracemalloc.start()
    try:
        shift(tmp_path, (), Range(500_000, 65_536).whole())
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert (tmp_path / "file").stat().st_uid == 500_000


def test_shift_changes_the_owner_of_immutable_files_and_keeps_their_flags(tree: Path) -> None:
    protected = [str(tree / "home/user"), str(tree / "home/user/file")]
    run("chattr", "+i", *protected)
    try:
        shift(tree, (), Range(500_000, 65_536).whole())
        assert owners(tree)["home/user/file"][:2] == (501_000, 501_001)
        with pytest.raises(PermissionError):
            (tree / "home/user/file").write_text("y")
    finally:
        run("chattr", "-i", *protected)
