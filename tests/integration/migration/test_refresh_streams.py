"""`lxc copy --refresh` sends only the differences from a common snapshot between btrfs or ZFS pools."""

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from lxdnode.drivers.linux.inode_flags import is_no_cow
from tests.harness import failover
from tests.harness.copy_site import Site, running_site
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.programs import patched_daemon
from tests.harness.programs.refreshes import watch_refreshes
from tests.harness.random_files import MIB, Contents, contents, write_at
from tests.harness.refresh import read, snapshots, write
from tests.harness.servers import PREFIX
from tests.harness.vms import configure_host

pytestmark = pytest.mark.slow

ARGUMENTS = {
    "pool": ("web", "copy", "--target", "m1", "--storage", "second"),
    "member": ("web", "copy", "--target", "m2"),
    "server": ("near:web", "far:copy"),
}


@pytest.fixture(scope="module", params=["btrfs", pytest.param("zfs", marks=pytest.mark.lab)])
def site(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Site]:
    with running_site(request.param, directory, image, patched_daemon(watch_refreshes)) as running:
        running.create_pools("second far:")
        yield running


@dataclass
class Pair:
    """The container `web` on m1, and its copy in another `pool`, on another `member` or on another `server`."""

    site: Site
    way: str

    @property
    def source(self) -> Daemon:
        return self.site.near

    @property
    def target(self) -> Daemon:
        return {"pool": self.site.near, "member": self.site.second, "server": self.site.far}[self.way]

    @property
    def pool(self) -> Path:
        return self.target.mounted / "storage-pools" / ("second" if self.way == "pool" else "main")

    def flag(self, name: str) -> Path:
        return Path(f"{self.target.directory}.{name}")

    def files(self) -> Contents:
        return contents(self.pool / "containers/copy/rootfs")

    def refresh(self, *options: str) -> str:
        """Refresh the copy, check that it equals its source, and return `streams` or `rsync`."""
        self.flag("rsync").unlink(missing_ok=True)
        self.source.lxc("copy", "--refresh", *ARGUMENTS[self.way], *options, timeout=300)
        assert self.files() == contents(self.source.mounted / "storage-pools/main/containers/web/rootfs")
        assert snapshots(self.target, "copy") == snapshots(self.source, "web")
        return "rsync" if self.flag("rsync").exists() else "streams"

    def note(self, text: bytes, snapshot: str = "") -> None:
        write(self.source, "web", "note", text)
        if snapshot:
            self.source.lxc("snapshot", "web", snapshot)


@pytest.fixture
def pair(site: Site, way: str) -> Iterator[Pair]:
    """A stopped source with the snapshot s0, and its first copy."""
    created = Pair(site, way)
    created.target.lxc("config", "set", "backups.trusted", str(site.driver == "zfs").lower())
    site.near.lxc("init", "busybox", "web", "--target", "m1", "--storage", "main")
    write(site.near, "web", "large", os.urandom(4 * MIB))
    created.note(b"zero", "s0")
    created.refresh()
    yield created
    site.delete_all()


@pytest.mark.parametrize("way", ARGUMENTS)
def test_copy_equals_its_source_whatever_has_happened_to_either(pair: Pair) -> None:
    source, target = pair.source, pair.target
    pair.note(b"one", "s1")
    pair.note(b"two")
    assert pair.refresh() == "streams"

    target.lxc("start", "copy")
    target.lxc("exec", "copy", "--", "sh", "-c", "rm /root/large; touch /root/extra")
    target.lxc("stop", "--force", "copy")
    target.lxc("snapshot", "copy", "extra")
    assert pair.refresh() == "streams"

    target.lxc("restore", "copy", "s1")
    assert read(target, "copy", "note") == b"one"
    assert pair.refresh() == "streams"

    source.lxc("delete", "web/s1")
    pair.note(b"uno", "s1")
    pair.note(b"due")
    assert pair.refresh() == "streams"

    source.lxc("delete", "web/s0")
    source.lxc("restore", "web", "s1")
    assert pair.refresh() == "streams"
    assert read(target, "copy", "note") == b"uno"

    source.lxc("delete", "web/s1")
    pair.note(b"ein", "s1")
    assert pair.refresh() == "rsync"


@pytest.mark.release
@pytest.mark.lab_cases()  # Only btrfs has the flag.
@pytest.mark.parametrize("way", ["pool", "member"])
def test_rejected_streams_are_replaced_by_rsync(pair: Pair) -> None:
    """btrfs cannot clone between two files of which only one has `chattr +C`, and streams lose that flag."""
    if pair.site.driver != "btrfs":
        pytest.skip("not applicable: only btrfs has the flag")
    pair.source.lxc("delete", "copy")
    journal = pair.source.mounted / "storage-pools/main/containers/web/rootfs/root/journal"
    journal.touch()
    run("chattr", "+C", str(journal))
    journal.write_bytes(os.urandom(MIB))
    pair.source.lxc("snapshot", "web", "s1")
    pair.refresh()
    files = pair.pool / "containers/copy/rootfs/root"
    run("cp", "--reflink=always", str(files / "journal"), str(files / "saved"))
    back = ("copy", "--refresh", "copy", "web", "--target", "m1", "--storage", "main")

    if pair.way == "member":  # Another server cannot be asked again within one refresh.
        assert b"Repeat the refresh" in pair.source.lxc(*back, check=False).stderr
    pair.source.lxc(*back)

    assert journal.with_name("saved").read_bytes() == journal.read_bytes()


@pytest.mark.release
@pytest.mark.parametrize("way", ["pool", "server"])
def test_running_source_is_refreshed(pair: Pair) -> None:
    pair.source.lxc("start", "web")
    pair.source.lxc("exec", "web", "--", "sh", "-c", "echo running > /root/note")
    has_streams = pair.site.driver == "btrfs" or pair.way == "pool"
    assert pair.refresh() == ("streams" if has_streams else "rsync")
    pair.source.lxc("stop", "--force", "web")
    pair.target.lxc("start", "copy")
    assert pair.target.lxc("exec", "copy", "--", "stat", "-c", "%u %s", "/root/note").stdout == b"0 8\n"


@pytest.mark.release
@pytest.mark.parametrize("way", ["server"])
def test_only_trusted_zfs_streams_are_accepted(pair: Pair) -> None:
    pair.target.lxc("config", "set", "backups.trusted", "false")
    pair.note(b"one")
    assert pair.refresh() == ("rsync" if pair.site.driver == "zfs" else "streams")


@pytest.mark.release
@pytest.mark.lab_cases()  # The limit applies before a driver is involved.
@pytest.mark.parametrize("way", ["pool", "server"])
def test_project_with_a_disk_limit_gets_no_streams(pair: Pair) -> None:
    for server, name in (pair.source, "web"), (pair.target, "copy"):
        server.lxc("config", "device", "set", name, "root", "size=64MiB")
    pair.target.lxc("project", "set", "default", "limits.disk=1GiB")
    pair.note(b"one")
    method = pair.refresh()
    pair.target.lxc("project", "unset", "default", "limits.disk")
    assert method == "rsync"


@pytest.mark.parametrize("way", ["member"])
@pytest.mark.parametrize("fault", ["target killed", pytest.param("cancelled", marks=pytest.mark.release)])
def test_interrupted_refresh_leaves_the_previous_copy(pair: Pair, fault: str) -> None:
    target, before = pair.target, pair.files()
    pair.note(b"one", "s1")
    pair.note(b"two")
    pair.flag("stream").touch()
    body = {"name": "copy", "source": {"type": "copy", "source": "web", "refresh": True}}
    operation = json.loads(target.request("POST", "/1.0/instances", body)[2])["operation"]
    within(120, "the first stream has arrived", pair.flag("stream").read_text)
    if fault == "cancelled":
        target.delete(operation)
    else:
        target.kill()
        target.start().wait_ready(120)
    pair.flag("stream").unlink()
    within(120, "the rollback", lambda: not any((target.directory / "notes").glob("refreshes/*")))
    within(120, "only s0 is left", lambda: [path.name for path in pair.pool.glob("snapshots/copy/*")] == ["s0"])
    for pool in (pair.pool, pair.source.mounted / "storage-pools/main"):
        within(120, "the streams are deleted", lambda pool=pool: not any(pool.glob("images/.streams-*")))
    assert (pair.files(), snapshots(target, "copy")) == (before, ["s0"])
    assert pair.refresh() == "streams"


@pytest.mark.release
@pytest.mark.parametrize("way", ["pool"])
def test_virtual_machine_is_refreshed_between_pools(site: Site, way: str) -> None:
    pair, server = Pair(site, way), site.near
    configure_host(server)
    server.lxc("init", "--vm", "--empty", "web", "--target", "m1", "--storage", "main", "--device", "root,size=16MiB")
    disk = server.mounted / "storage-pools/main/containers/web/root.img"
    copied = pair.pool / "containers/copy/root.img"
    pair.flag("rsync").unlink(missing_ok=True)
    for number in range(3):
        write_at(disk, number * 4096, os.urandom(MIB))
        server.lxc("snapshot", "web")
        write_at(disk, 8 * MIB, os.urandom(4096))
        server.lxc("copy", "--refresh", *ARGUMENTS[way], timeout=300)
        assert copied.read_bytes() == disk.read_bytes()
        write_at(copied, 0, b"only in the copy")
    assert not pair.flag("rsync").exists()
    if site.driver == "btrfs":
        assert is_no_cow(copied) == is_no_cow(disk)
    site.delete_all()


@pytest.mark.release
def test_protected_copy_fails_over_with_the_refreshed_files(directory: Path, image: bytes) -> None:
    created = Cluster(directory / "protected", 3, PREFIX + "r")
    created[2].program = patched_daemon(watch_refreshes)
    with failover.failover_cluster(created, image, failover.PATIENT) as cluster:
        api = cluster[1]
        protection = ("--config", "cluster.failover=true", "--config", "cluster.failover.interval=5")
        api.lxc("init", "bb", "web", "--target", "m1")
        for version in ("one", "two", "three"):
            api.lxc("snapshot", "web", version)
            write(api, "web", "note", version.encode())
            api.lxc("copy", "web", "copy", "--refresh", "--target", "m2", *protection)
            refreshed_at = datetime.now(UTC)

            def is_replicated(since: datetime = refreshed_at) -> bool:
                return datetime.fromisoformat(failover.wait_protected(api, "copy")["replica_taken_at"]) > since

            within(60, "the refreshed files are replicated", is_replicated)
        assert not Path(f"{cluster[2].directory}.rsync").exists()
        api.post("/1.0/instances/copy/failover", {})
        assert api.get("/1.0/instances/copy")["location"] != "m2"
        assert (read(api, "copy", "note"), snapshots(api, "copy")) == (b"three", ["one", "three", "two"])
