"""The storage and network options of `lxd-node init --auto`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from lxdnode.node.cli.init import init
from tests.harness.block import loop_device
from tests.harness.daemons import PASSWORD, Cluster, Daemon
from tests.harness.namespaces import run
from tests.harness.servers import PREFIX

BTRFS = "--storage-backend=btrfs"


@pytest.fixture(scope="module")
def daemon(directory: Path) -> Iterator[Daemon]:
    created = Cluster(directory / "i", 1, PREFIX + "i", "10.97.0")
    try:
        yield created.start()[1]
    finally:
        created.stop()


def _reset(server: Daemon) -> None:
    server.put("/1.0/profiles/default", {})
    for url in server.get("/1.0/storage-pools"):
        server.delete(url)
    for network in server.get("/1.0/networks?recursion=1"):
        if network["managed"]:
            server.delete(f"/1.0/networks/{network['name']}")
    server.put("/1.0", {"config": {}})


@pytest.fixture
def fresh(daemon: Daemon) -> Iterator[Daemon]:
    """An uninitialized server."""
    yield daemon
    _reset(daemon)


def _stored_in(server: Daemon, pool: str) -> list[str]:
    """Check that the default profile puts containers in `pool`; return its file system type and source."""
    server.lxc("init", "--empty", "c1")
    assert (server.mounted / "storage-pools" / pool / "containers/c1").is_dir()
    server.lxc("delete", "c1")
    assert server.process is not None
    path = server.directory / "storage-pools" / pool
    return run("findmnt", f"--task={server.process.pid}", "-no", "FSTYPE,SOURCE", f"--mountpoint={path}").split()


def test_network_options_allow_client_to_connect(fresh: Daemon) -> None:
    host = fresh.address.rpartition(":")[0]
    network = (f"--network-address={host}", "--network-port=18443", f"--trust-password={PASSWORD}")
    fresh.command("init", "--auto", "--storage-backend=dir", *network)
    fresh.lxc("remote", "add", "tls", f"{host}:18443", "--accept-certificate", f"--password={PASSWORD}")
    assert b"driver: dir" in fresh.lxc("storage", "show", "tls:default").stdout


def test_second_run_keeps_storage_and_network(fresh: Daemon) -> None:
    fresh.command("init", "--auto")
    urls = ("/1.0/storage-pools?recursion=1", "/1.0/networks/lxdbr0", "/1.0/profiles/default")
    before = [fresh.get(url) for url in urls]
    fresh.command("init", "--auto", "--network-address=::")
    assert fresh.get("/1.0")["config"]["core.https_address"] == "[::]:8443"
    refused = fresh.command("init", "--auto", BTRFS, check=False)
    assert refused.returncode == 1 and b"Storage has already been configured" in refused.stderr
    assert [fresh.get(url) for url in urls] == before


def test_create_loop_creates_named_pool_of_given_size(fresh: Daemon) -> None:
    fresh.command("init", "--auto", BTRFS, "--storage-create-loop=1", "--storage-pool=fast")
    assert _stored_in(fresh, "fast")[0] == "btrfs"
    assert (fresh.directory / "disks/fast.img").stat().st_size == pytest.approx(10**9, rel=0.01)


def test_create_device_formats_the_device(fresh: Daemon, tmp_path: Path) -> None:
    with loop_device(tmp_path) as device:
        fresh.command("init", "--auto", BTRFS, f"--storage-create-device={device}")
        assert _stored_in(fresh, "default") == ["btrfs", device]
        _reset(fresh)


def test_storage_pool_alone_is_the_source_of_the_default_pool(fresh: Daemon, tmp_path: Path) -> None:
    with loop_device(tmp_path) as device:
        fresh.command("init", "--auto", BTRFS, f"--storage-pool={device}")
        assert _stored_in(fresh, "default") == ["btrfs", device]
        _reset(fresh)


def test_failed_pool_creation_rolls_back(fresh: Daemon) -> None:
    options = (BTRFS, "--storage-create-device=/dev/null/none", "--network-address=127.0.0.1", "--trust-password=x")
    assert fresh.command("init", "--auto", *options, check=False).returncode == 1
    assert fresh.get("/1.0")["config"] == {} and fresh.get("/1.0/storage-pools") == []
    assert "/1.0/networks/lxdbr0" not in fresh.get("/1.0/networks")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--storage-backend=dir", "Configuration flags require --auto"),
        ("--preseed --network-address=::", "Configuration flags require --auto"),
        ("--auto --storage-backend=tape", "The requested backend 'tape' isn't supported"),
        ("--auto --storage-pool=p", "may be used with the 'dir' backend"),
        ("--auto --storage-backend=dir --storage-create-loop=1", "may be used with the 'dir' backend"),
        ("--auto --storage-create-device=/dev/x", "may be used with the 'dir' backend"),
        (f"--auto {BTRFS} --storage-create-loop=1 --storage-create-device=/dev/x", "Only one of"),
        (f"--auto {BTRFS} --storage-create-loop=0", "not in the range"),
        ("--auto --network-port=1", "--network-port can't be used without --network-address"),
        ("--auto --trust-password=x", "--trust-password can't be used without --network-address"),
        ("--auto --network-address=host:1 --network-port=2", "differs from --network-port"),
    ],
)
def test_conflicting_options_are_rejected(tmp_path: Path, options: str, error: str) -> None:
    result = CliRunner().invoke(init, [f"--dir={tmp_path}", *options.split()])
    assert result.exit_code == 2 and error in result.output
