"""`lxd-node init`: its options, its questions, preseeds and dumps."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from lxdnode.drivers.fence.control import Fence
from lxdnode.node.cli import installed_lxd
from lxdnode.node.cli.init import init
from tests.harness.block import loop_device
from tests.harness.daemons import LXD_NODE, PASSWORD, Cluster, Daemon
from tests.harness.namespaces import run
from tests.harness.servers import PREFIX, host_of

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
    bridge = fresh.get("/1.0/networks/lxdbr0")["config"]
    assert bridge["ipv6.address"].startswith("fd42:") and bridge["ipv4.nat"] == bridge["ipv6.nat"] == "true"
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


def _answer(server: Daemon, *answers: str) -> str:
    """Run an interactive init with these answers, and return its output."""
    result = CliRunner().invoke(init, [f"--dir={server.directory}"], input="\n".join(answers) + "\n")
    assert result.exit_code == 0, result.output
    return result.output


def test_questions_set_up_storage_network_and_https(fresh: Daemon) -> None:
    storage = ("yes", "fast", "btrfs", "yes", "no", "big", "1")
    network = ("yes", "eth0", "br7", "10.93.7.1", "10.93.7.1/24", "no", "none")
    https = ("yes", "all", "18444", PASSWORD, PASSWORD)
    output = _answer(fresh, "no", *storage, "no", *network, *https, "no", "yes")
    for complaint in ("Enter a whole number of GiB", 'name "eth0" is already in use', "with its prefix length"):
        assert complaint in output
    output, _, notes = output.partition("Note: ")
    assert 'the bridge "br7" does not follow' in notes
    assert _stored_in(fresh, "fast")[0] == "btrfs"
    assert (fresh.directory / "disks/fast.img").stat().st_size == 2**30
    bridge = {"ipv4.address": "10.93.7.1/24", "ipv4.nat": "false", "ipv6.address": "none"}
    assert fresh.get("/1.0/networks/br7")["config"] == bridge
    assert fresh.get("/1.0/profiles/default")["devices"]["eth0"]["network"] == "br7"
    config = {"core.https_address": "[::]:18444", "core.trust_password": True, "images.auto_update_interval": "0"}
    assert fresh.get("/1.0")["config"] == config
    assert yaml.safe_load(output[output.index("\nconfig:") :])["networks"][0]["config"] == bridge


def test_questions_offer_macvlan_on_an_existing_interface(fresh: Daemon) -> None:
    _answer(fresh, "no", "no", "no", "no", "yes", "missing", "eth0", "no", "yes", "no")
    nic = {"type": "nic", "nictype": "macvlan", "parent": "eth0", "name": "eth0"}
    assert fresh.get("/1.0/profiles/default")["devices"] == {"eth0": nic}
    assert fresh.get("/1.0/storage-pools") == []


def _type(server: Daemon, argv: Sequence[str], *answers: str) -> subprocess.CompletedProcess[str]:
    """Run a command on a terminal. The questions after `answers` get their defaults."""
    primary, secondary = os.openpty()
    with open(primary, "w", buffering=1) as keyboard, open(secondary, "rb") as terminal:
        keyboard.write("\n".join(answers) + "\n" * 30)
        command = [*host_of(server).enter, str(LXD_NODE), *argv]
        return subprocess.run(command, env=server.environment, stdin=terminal, capture_output=True, text=True)


def _is_allocated(server: Daemon, gibibytes: float) -> bool:
    status = (server.directory / "disks/default.img").stat()
    return status.st_blocks * 512 >= status.st_size >= gibibytes * 2**30


@pytest.mark.parametrize("way", ["answers", "flag"])
@pytest.mark.ci_cases("answers")
def test_defaults_make_a_server_that_can_be_protected(fresh: Daemon, way: str) -> None:
    if way == "flag":
        fresh.command("init", "--recommended", BTRFS, "--storage-create-loop=1")
        assert b"already set up" in fresh.command("init", "--recommended", check=False).stderr
    else:
        done = _type(fresh, ["init"], "", "", "", "btrfs", "", "", "1")  # ZFS may be installed.
        assert done.returncode == 0, done.stderr
    assert _stored_in(fresh, "default")[0] == "btrfs" and _is_allocated(fresh, 0.9)
    assert fresh.get("/1.0/profiles/default")["devices"]["eth0"]["network"] == "overlay0"
    assert fresh.get("/1.0/networks/overlay0")["type"] == "overlay"
    assert fresh.get("/1.0")["config"] == {"trash.retention": "7d"}
    for url in fresh.get("/1.0/trash"):
        fresh.delete(url)
    fresh.lxc("storage", "set", "default", "size=1200MiB")
    assert _is_allocated(fresh, 1.1)
    assert b"Specify a smaller size" in fresh.lxc("storage", "set", "default", "size=900TiB", check=False).stderr
    assert fresh.get("/1.0/storage-pools/default")["config"]["size"] == "1200MiB"


@pytest.mark.release
def test_disk_is_formatted_only_with_consent_and_only_if_blank(fresh: Daemon, tmp_path: Path) -> None:
    storage = ("", "", "", "btrfs", "")
    with loop_device(tmp_path, 5 << 30) as device:
        done = _type(fresh, ["init"], *storage, device, "", "file", "1")
        assert done.returncode == 0 and f"\n  {device}  " in done.stdout
        assert run("blkid", "--probe", device, check=False) == ""
        _reset(fresh)
        run("mkfs.ext4", "-q", device)
        done = _type(fresh, ["init"], *storage, device, "yes")
        assert "already contains data" in done.stderr and f"\n  {device}  " not in done.stdout
        refused = fresh.command("init", "--recommended", f"--storage-create-device={device}", check=False)
        assert b"already contains data" in refused.stderr and "ext4" in run("blkid", "--probe", device)
        assert fresh.get("/1.0")["config"] == {}


@pytest.mark.release
def test_recommended_server_becomes_a_cluster_whose_members_choose_their_disks(directory: Path, tmp_path: Path) -> None:
    created = Cluster(directory / "j", 3, PREFIX + "j", "10.97.0")
    with loop_device(tmp_path) as device:
        try:
            first, second, third = created.start().members
            first.command("init", "--recommended", BTRFS, "--storage-create-loop=1")
            first.lxc("storage", "create", "other", "dir")
            first.lxc("init", "--empty", "web")
            missing = first.command("protect", "web", check=False).stderr.decode()
            for command in ("lxd-node cluster enable", "lxd-node cluster add", "healing_threshold=30"):
                assert command in missing
            first.lxc("config", "set", f"core.https_address={first.address}", "cluster.healing_threshold=600")
            first.lxc("cluster", "enable", "m1")
            done = _type(second, ["cluster", "join", first.join_token("m2")], device, "yes")
            assert done.returncode == 0 and _stored_in_device(second) == device, done.stderr
            done = _type(third, ["init"], "yes", third.address, "yes", "", first.join_token("m3"), "yes", "", "1")
            assert done.returncode == 0 and _is_allocated(third, 1), done.stderr
            assert b"backup target add" in first.command("protect", "web", "--address=10.97.0.100").stderr
        finally:
            created.stop()
            for member in created.members:
                Fence(member.directory).stop()
                shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def _stored_in_device(server: Daemon) -> str:
    source = server.get(f"/1.0/storage-pools/default?target={server.name}")["config"]["source"]
    return run("blkid", "--uuid", source).strip()


def test_bridge_name_of_a_stopped_lxd_is_avoided(
    fresh: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "networks/lxdbr0").mkdir(parents=True)
    monkeypatch.setattr(installed_lxd, "STATE_DIRECTORIES", (tmp_path,))
    assert CliRunner().invoke(init, [f"--dir={fresh.directory}", "--minimal"]).exit_code == 0
    assert fresh.get("/1.0/profiles/default")["devices"]["eth0"]["network"] == "lxdbr1"


@pytest.mark.extension("init_preseed")
def test_dump_recreates_the_server(fresh: Daemon) -> None:
    fresh.command("init", "--minimal")
    fresh.patch("/1.0", {"config": {"images.auto_update_interval": "9", "core.trust_password": PASSWORD}})
    fresh.patch("/1.0/profiles/default", {"config": {"limits.cpu": "2"}})
    urls = ("/1.0/storage-pools/default", "/1.0/networks/lxdbr0", "/1.0/profiles/default")
    before = [fresh.get(url) for url in urls]
    dump = fresh.command("init", "--dump").stdout
    assert yaml.safe_load(dump)["config"] == {"images.auto_update_interval": "9"}
    _reset(fresh)
    for _ in ("create", "update"):
        fresh.command("init", "--preseed", stdin=dump)
        assert fresh.command("init", "--dump").stdout == dump
    for url, item in zip(urls, before, strict=True):
        assert fresh.get(url)["config"].items() >= item["config"].items()
    assert fresh.get(urls[2])["devices"] == before[2]["devices"]


@pytest.mark.extension("init_preseed")
def test_preseed_printed_by_lxd_is_accepted(fresh: Daemon) -> None:
    document = b"""
    config: {core.trust_password: true}
    networks: []
    profiles:
    - {name: default, devices: {eth0: {type: nic, nictype: p2p, mtu: 1400}}}
    projects:
    - {name: default, description: Default LXD project, config: {features.images: "true"}}
    cluster: null
    """
    fresh.command("init", "--preseed", stdin=document)
    assert fresh.get("/1.0/profiles/default")["devices"]["eth0"]["mtu"] == "1400"
    assert fresh.get("/1.0")["config"] == {}  # "true" stands for a hidden password.


def test_all_unknown_preseed_fields_are_reported(fresh: Daemon) -> None:
    document = b"""
    config: {images.auto_update_interval: 9}
    netwroks: [{name: br0}]
    storage_pools: [{name: a, drivr: dir, size: 1}]
    profiles: [{name: b, config: [x], devices: {eth0: nic}}]
    cluster: {enable: true, token: abc, member_config: [{entty: network}]}
    """
    failed = fresh.command("init", "--preseed", stdin=document, check=False)
    assert failed.returncode == 1
    fields = ("netwroks", "drivr", "size", "devices", "config", "enable", "token", "entty")
    for field, line in zip(fields, failed.stderr.decode().splitlines()[1:], strict=True):
        assert f'"{field}"' in line
    assert fresh.get("/1.0")["config"] == {}


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--minimal --storage-backend=dir", "Configuration flags require --auto"),
        ("--minimal --auto", "Can't use --minimal and --auto together"),
        ("--dump --preseed", "Can't use --dump and --preseed together"),
        ("--storage-backend=dir", "Configuration flags require --auto"),
        ("--preseed --network-address=::", "Configuration flags require --auto"),
        ("--auto --storage-pool=p", "may be used with the 'dir' backend"),
        ("--auto --storage-backend=dir --storage-create-loop=1", "may be used with the 'dir' backend"),
        ("--auto --storage-create-device=/dev/x", "may be used with the 'dir' backend"),
        (f"--auto {BTRFS} --storage-create-loop=1 --storage-create-device=/dev/x", "Only one of"),
        (f"--auto {BTRFS} --storage-create-loop=0", "not in the range"),
        ("--auto --recommended", "Can't use --auto and --recommended together"),
        ("--auto --cluster=alpha", "--cluster requires --recommended"),
        (f"--recommended {BTRFS} --cluster=alpha --address=::", "at which the other members reach"),
        ("--auto --network-port=1", "--network-port can't be used without --network-address"),
        ("--auto --trust-password=x", "--trust-password can't be used without --network-address"),
        ("--auto --network-address=host:1 --network-port=2", "differs from --network-port"),
    ],
)
def test_conflicting_options_are_rejected(tmp_path: Path, options: str, error: str) -> None:
    result = CliRunner().invoke(init, [f"--dir={tmp_path}", *options.split()])
    assert result.exit_code == 2 and error in result.output


def test_unknown_or_unsuitable_driver_is_rejected(fresh: Daemon) -> None:
    for options, error in (
        ("--auto --storage-backend=tape", b"'tape' isn't supported by lxd-node init: use one of btrfs, ceph, dir,"),
        ("--recommended --storage-backend=dir", b"sets up btrfs or zfs"),
    ):
        result = fresh.command("init", *options.split(), check=False)
        assert result.returncode == 2 and error in result.stderr
    assert fresh.get("/1.0/storage-pools") == []


def test_questions_offer_an_overlay_for_a_new_cluster(directory: Path) -> None:
    created = Cluster(directory / "f", 1, PREFIX + "f", "10.97.0")
    try:
        server = created.start()[1]
        cluster = ("yes", server.address, "no", "first", "no")
        overlay = ("", "", "10.5.0.1", "10.5.0.1/24", "")
        assert "with its prefix length" in _answer(server, *cluster, "no", "no", *overlay, "yes", "no", "no")
        network = server.get("/1.0/networks/overlay0")
        assert (network["type"], network["config"]["ipv4.address"]) == ("overlay", "10.5.0.1/24")
        assert server.get("/1.0/profiles/default")["devices"]["eth0"]["network"] == "overlay0"
    finally:
        created.stop()
