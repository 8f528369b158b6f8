"""Whoever gives a backup writes the configuration of the container that it becomes."""

import gzip
import io
import json
import os
import tarfile
from collections.abc import Iterator
from copy import copy
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.idmap import Entry
from lxdnode.drivers.storage import archive
from tests.escape.conftest import Outside
from tests.escape.test_images import member, tarball
from tests.harness import maas
from tests.harness.daemons import ApiError, Daemon
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

HEADERS = {"Content-Type": "application/octet-stream"}
URL = "/1.0/containers"
_NEW_SYSCALL_KEYS = ({"deny_default": "false"}, {"allow": "ioctl\nread"}, {"deny": "close_range errno 0"})


@pytest.fixture
def files(server: Daemon, fingerprint: str) -> bytes:
    """A backup of a container without anything odd."""
    server.post(URL, {"name": "model", "source": {"type": "image", "fingerprint": fingerprint}})
    server.post(f"{URL}/model/backups", {"name": "b"})
    content = server.request("GET", f"{URL}/model/backups/b/export")[2]
    server.lxc("delete", "model")
    return content


def forged(content: bytes, name: str, container: dict[str, Any], *snapshots: dict[str, Any]) -> bytes:
    """The backup with another description; each snapshot has the files of the container, and there is a state of
    processes for each."""
    texts = {
        "index.yaml": {"name": name, "pool": "default", "snapshots": [one["name"] for one in snapshots]},
        "container/backup.yaml": {
            "container": {"name": name, "profiles": ["default"], **container},
            "snapshots": list(snapshots),
        },
    }
    out = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(content), mode="r:xz") as old, tarfile.open(fileobj=out, mode="w") as new:
        for path, text in texts.items():
            entry, data = tarfile.TarInfo(f"backup/{path}"), json.dumps(text).encode()
            entry.size = len(data)
            new.addfile(entry, io.BytesIO(data))
        for top in ("container", *(f"snapshots/{one['name']}" for one in snapshots)):
            new.addfile(tarfile.TarInfo(f"backup/{top}/state/inventory.img"))
        for found in list(old):
            if found.name.startswith("backup/container/rootfs"):
                for top in ("container", *(f"snapshots/{one['name']}" for one in snapshots)):
                    copied = copy(found)
                    copied.name = found.name.replace("backup/container", f"backup/{top}", 1)
                    copied.linkname = found.linkname.replace("backup/container", f"backup/{top}", 1)
                    new.addfile(copied, old.extractfile(found) if found.isreg() else None)
    return out.getvalue()


def rights(outside: Outside) -> Iterator[tuple[dict[str, Any], str]]:
    """Configurations that reach the host, and how a refusal names it."""
    hook = f"lxc.hook.pre-start = /usr/bin/touch {outside.path}/evil"
    yield {"config": {"raw.lxc": hook}}, "raw.lxc"
    yield {"config": {"security.privileged": "true"}}, "security.privileged"
    yield {"config": {"nvidia.runtime": "true", "environment.BASH_ENV": "evil"}}, "nvidia.runtime"
    yield {"config": {"security.devlxd.images": "true"}}, "security.devlxd.images"  # Cached ones may be private.
    yield {"config": {"boot.autostart": "true", "boot.autostart.delay": "999999999"}}, "boot.autostart.delay"
    for name in ("rtprio", "rtprio ", "14"):  # LXC takes them all for the same.
        yield {"config": {f"limits.kernel.{name}": "99"}}, f"limits.kernel.{name}"
    yield {"config": {"limits.processes": "4194304"}}, "limits.processes"
    all_ids = {"security.idmap.isolated": "true", "security.idmap.size": "9000000"}
    yield {"config": all_ids}, "security.idmap.size"  # None would be left for other isolated containers.
    for policy in ({"blacklist_default": "false"}, {"whitelist": "ioctl\nread"}, *_NEW_SYSCALL_KEYS):  # test_limits.py
        [(key, value)] = policy.items()
        yield {"config": {f"security.syscalls.{key}": value}}, f"security.syscalls.{key}"
    yield {"config": {"snapshots.schedule": "@daily, * * * * *"}}, "snapshots.schedule"
    yield {"config": {"security.syscalls.blacklist": "close_range errno 0"}}, "security.syscalls.blacklist"
    disk = {"type": "disk", "path": "/host", "source": str(outside.path)}
    yield {"devices": {"data": disk}}, rf"device data \(disk {outside.path}\)"
    yield {"devices": {"door": {"type": "proxy", "listen": "unix:/x", "connect": "unix:/y"}}}, "device door"
    nic = {"type": "nic", "nictype": "p2p", "maas.subnet.ipv4": "servers"}
    yield {"devices": {"eth1": nic}}, r"device eth1 \(nic servers\)"
    yield {"profiles": ["default", "strong"]}, "security.privileged of profile strong"


def test_rights_on_the_host_are_named_and_refused(server: Daemon, files: bytes, outside: Outside) -> None:
    server.post("/1.0/profiles", {"name": "strong", "config": {"security.privileged": "true"}})
    for container, words in rights(outside):
        for content in (
            forged(files, "evil", container),
            forged(files, "evil", {}, {"name": "before", **container}),  # To be restored some day.
        ):
            with pytest.raises(ApiError, match=words):
                server.ask("POST", URL, content, HEADERS)
    assert server.request("GET", f"{URL}/evil")[0] == 404
    server.delete("/1.0/profiles/strong")


@pytest.mark.parametrize(
    "hook",
    [{"nvidia.runtime": "true"}, {"raw.lxc": "lxc.hook.mount = /bin/true"}, {"raw.lxc": "lxc.include = /dev/null"}],
)
def test_a_backup_gives_the_hooks_of_the_default_profile_no_environment(
    server: Daemon, files: bytes, hook: dict[str, str]
) -> None:
    """They run among the files of the host, and bash runs what this variable says."""
    usual = server.get("/1.0/profiles/default")
    evil = {"profiles": ["default"], "config": {"environment.BASH_ENV": "$(id)"}}
    server.patch("/1.0/profiles/default", {"config": hook})
    try:
        for content in (forged(files, "evil", evil), forged(files, "evil", {}, {"name": "before", **evil})):
            with pytest.raises(ApiError, match="environment.BASH_ENV"):
                server.ask("POST", URL, content, HEADERS)
        server.ask("POST", URL, forged(files, "evil", {}), HEADERS)
    finally:
        server.lxc("delete", "evil", check=False)
        server.put("/1.0/profiles/default", usual)


def test_a_backup_chooses_no_subnet_of_maas_by_volatile_keys(server: Daemon, files: bytes) -> None:
    assert server.host is not None
    usual = server.get("/1.0/profiles/default")
    nic = usual["devices"]["eth0"] | {"maas.subnet.ipv4": "containers"}
    config = {"volatile.eth1.maas.subnet.ipv4": "backup", "volatile.eth1.ipv4.address": "10.95.0.73"}
    evil = {"config": config, "devices": {"eth1": {"type": "nic", "nictype": "p2p"}}}
    with maas.serve(server.host, ["host"]) as known:
        settings = {"maas.api.url": known.url, "maas.api.key": known.key, "maas.machine": "host"}
        server.patch("/1.0/profiles/default", {"devices": {"eth0": nic}})
        try:
            server.patch("/1.0", {"config": settings})
            server.ask("POST", URL, forged(files, "evil", evil), HEADERS)
            assert [links for _, links in known.devices["evil"][1].values()] == [{"containers": "10.95.0.129"}]
        finally:
            server.lxc("delete", "evil", check=False)
            server.patch("/1.0", {"config": dict.fromkeys(settings, "")})
            server.put("/1.0/profiles/default", usual)


def test_the_state_of_processes_is_left_out(server: Daemon, files: bytes) -> None:
    """CRIU restores them with the user and the namespaces that it says: root of the host, if its author likes."""
    content = forged(files, "giver", {"stateful": True}, {"name": "s1", "stateful": True})
    server.ask("POST", URL, content, HEADERS)
    try:
        assert not server.get(f"{URL}/giver")["stateful"] and not server.get(f"{URL}/giver/snapshots/s1")["stateful"]
        pool = server.directory / "storage-pools/default"
        for volume in ("containers/giver", "snapshots/giver/s1"):
            assert (pool / volume / "rootfs").is_dir() and not (pool / volume / "state").exists()
    finally:
        server.lxc("delete", "giver")


@pytest.mark.parametrize("way", ["request", "setting"])
def test_who_trusts_the_giver_says_so(server: Daemon, files: bytes, outside: Outside, way: str) -> None:
    container, _words = next(rights(outside))
    content = forged(files, "trusted", container)
    if way == "setting":
        server.patch("/1.0", {"config": {"backups.trusted": "true"}})
    server.ask("POST", f"{URL}?trusted=true" if way == "request" else URL, content, HEADERS)
    server.put(f"{URL}/trusted/state", {"action": "start"})
    assert (outside.path / "evil").exists()  # It is as bad as it looks.
    server.lxc("delete", "--force", "trusted")
    server.patch("/1.0", {"config": {"backups.trusted": ""}})


@pytest.mark.parametrize("name", ["wg0", "evil0 "])
def test_a_backup_names_no_interface_of_the_host(server: Daemon, files: bytes, name: str) -> None:
    """A firewall may trust the first. With the second, root inside became the router of the host."""
    nic = {"type": "nic", "nictype": "p2p", "host_name": name}
    with pytest.raises(ApiError, match=rf"device eth0 \(nic {name}\)"):
        server.ask("POST", URL, forged(files, "router", {"devices": {"eth0": nic}}), HEADERS)


@pytest.mark.parametrize("nic", [{"nictype": "bridged", "parent": "br-admin"}, {"network": "br-admin"}])
def test_a_backup_chooses_no_bridge_of_the_host(server: Daemon, files: bytes, nic: dict[str, str]) -> None:
    with pytest.raises(ApiError, match=r"device eth0 \(nic br-admin\)"):
        server.ask("POST", URL, forged(files, "guest", {"devices": {"eth0": {"type": "nic", **nic}}}), HEADERS)


@pytest.mark.parametrize("nictype", ["bridged", "macvlan"])
def test_a_backup_chooses_no_vlan_of_the_host(server: Daemon, files: bytes, nictype: str) -> None:
    """A port of Open vSwitch without a VLAN is in all of them."""
    usual = server.get("/1.0/profiles/default")
    nic = {"type": "nic", "nictype": "bridged", "parent": "br-trunk"}
    server.patch("/1.0/profiles/default", {"devices": {"eth1": nic | {"nictype": nictype, "vlan": "100"}}})
    try:
        for vlan in ({"vlan": "10"}, {"vlan": "0"}, {}):
            with pytest.raises(ApiError, match=r"device eth1 \(nic br-trunk"):
                server.ask("POST", URL, forged(files, "hopper", {"devices": {"eth1": nic | vlan}}), HEADERS)
        if nictype == "bridged":
            server.ask("POST", URL, forged(files, "hopper", {"devices": {"eth1": nic | {"vlan": "100"}}}), HEADERS)
    finally:
        server.lxc("delete", "hopper", check=False)
        server.put("/1.0/profiles/default", usual)


def test_nobody_gives_a_host_name_that_lxc_would_trim(server: Daemon) -> None:
    nic = {"type": "nic", "nictype": "p2p", "host_name": "evil0 "}
    with pytest.raises(ApiError, match="Interface name contains invalid characters"):
        server.post(URL, {"name": "trimmed", "source": {"type": "none"}, "devices": {"eth0": nic}})


def test_a_backup_brings_no_crowd_of_nics(server: Daemon, files: bytes) -> None:
    """These would take all ports of the bridge. Some thousands more held up the daemon while it named them."""
    nics = {f"n{number}": {"type": "nic", "network": "lxdbr0"} for number in range(1023)}
    with pytest.raises(ApiError, match="1023 devices"):
        server.ask("POST", URL, forged(files, "crowd", {"devices": nics}), HEADERS)


@pytest.mark.parametrize("end", ["\n", "\r"])
def test_a_value_is_no_line_of_the_configuration_of_lxc(
    server: Daemon, files: bytes, outside: Outside, end: str
) -> None:
    """LXC runs its hooks as root of the host."""
    hook = f"{end}lxc.hook.pre-start = /usr/bin/touch {outside.path}/evil{end}#"
    config = {"environment.A": f"b{hook}", "volatile.eth0.name": f"eth0{hook}"}
    devices = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}}
    server.ask("POST", URL, forged(files, "hooked", {"config": config, "devices": devices}), HEADERS)
    assert server.get(f"{URL}/hooked")["config"]["volatile.eth0.name"] == "eth0"
    with pytest.raises(ApiError, match="line break"):
        server.put(f"{URL}/hooked/state", {"action": "start"})
    server.delete(f"{URL}/hooked")
    assert outside.is_untouched()


async def test_a_small_backup_of_much_leaves_the_host_room(tmp_path: Path) -> None:
    """What it is in full lies on the host for a while, where the documents are as well."""
    run("mount", "-t", "tmpfs", "-o", "size=10M", "none", str(tmp_path))
    try:
        (tmp_path / "backup").write_bytes(gzip.compress(bytes(20 << 20)))
        with pytest.raises(DriverError):
            await archive.inflate(tmp_path / "backup", tmp_path / "plain")
        assert os.statvfs(tmp_path).f_bavail > 0
    finally:
        run("umount", "--lazy", str(tmp_path))  # The first process of the jail may have its output open still.


def test_a_static_address_says_nothing_else(server: Daemon, files: bytes) -> None:
    """The server for addresses and names reads it from a file with a line for each container: another line would give
    its root the name of somebody else's."""
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"}
    more = "\n02:00:00:00:00:01,10.95.0.66,somebody"
    for address in ({"ipv4.address": f"10.95.0.77{more}"}, {"ipv6.address": f"fd42::5%zone{more}"}):
        with pytest.raises(ApiError, match="Not an IP address"):
            server.ask("POST", URL, forged(files, "namesake", {"devices": {"eth0": nic | address}}), HEADERS)


def test_a_hardware_address_that_is_none_is_drawn_anew(server: Daemon, files: bytes) -> None:
    """In the same file: nobody else in the network would get an address."""
    config = {"volatile.eth0.hwaddr": "*:*:*:*:*:*,ignore"}
    server.ask("POST", URL, forged(files, "greedy", {"config": config}), HEADERS)
    assert server.get(f"{URL}/greedy")["config"]["volatile.eth0.hwaddr"].startswith("00:16:3e:")
    server.delete(f"{URL}/greedy")


@pytest.mark.parametrize(
    "ids",
    ["garbage", msgspec.json.encode([Entry(True, True, 7, 7, 1)] * 5000).decode(), '[{"more":' + "[" * 5000],
    ids=["garbage", "long", "deep"],
)
def test_an_id_map_that_no_kernel_takes_changes_no_owners(server: Daemon, files: bytes, ids: str) -> None:
    """With many files it took hours, and a daemon that starts waits for the end of that."""
    server.ask("POST", URL, forged(files, "slow", {"config": {"volatile.last_state.idmap": ids}}), HEADERS)
    with pytest.raises(ApiError, match="id map"):
        server.put(f"{URL}/slow/state", {"action": "start"})
    server.delete(f"{URL}/slow")


@pytest.mark.parametrize("time", ["9999-12-31T23:59:59-12:00", "0001-01-01T00:00:00+12:00"])
def test_a_time_that_no_calendar_has_hides_no_containers(server: Daemon, files: bytes, time: str) -> None:
    """Nobody could list them any more, nor delete this one with `lxc`."""
    times = {"created_at": time, "last_used_at": time}
    server.ask("POST", URL, forged(files, "timeless", times, {"name": "s1", "expires_at": time, **times}), HEADERS)
    try:
        assert "timeless" in server.lxc("list").stdout.decode()
        assert server.get(f"{URL}/timeless/snapshots?recursion=1")[0]["name"] == "timeless/s1"
        server.post(f"{URL}/timeless/backups", {"name": "b"})
    finally:
        server.delete(f"{URL}/timeless")


def test_a_snapshot_of_no_known_architecture_makes_no_container_that_nobody_can_remove(
    server: Daemon, files: bytes
) -> None:
    server.ask("POST", URL, forged(files, "strange", {}, {"name": "s1", "architecture": "pdp11"}), HEADERS)
    server.put(f"{URL}/strange", {"restore": "s1"})
    server.lxc("delete", "strange")


def test_a_snapshot_without_a_name_does_not_hold_the_others(server: Daemon, files: bytes) -> None:
    """Its files would lie where those of all snapshots of the container do."""
    with pytest.raises(ApiError, match="Snapshot name must not be empty"):
        server.ask("POST", URL, forged(files, "nameless", {}, {"name": ""}, {"name": "s1"}), HEADERS)
    assert server.request("GET", f"{URL}/nameless")[0] == 404


@pytest.mark.parametrize(
    ("names", "words"), [(["s1", "s1"], "snapshots twice"), ([f"s{number}" for number in range(5001)], "at most 5000")]
)
def test_a_list_of_snapshots_holds_up_no_daemon(server: Daemon, names: list[str], words: str) -> None:
    """The daemon answered nobody while it looked at all keys of a snapshot, once for each time that it was named."""
    described = {"container": {"name": "echo"}, "snapshots": [{"name": name} for name in names]}
    index = json.dumps({"name": "echo", "snapshots": names, "config": described}).encode()
    with pytest.raises(ApiError, match=words):
        server.ask("POST", URL, tarball([member("backup/index.yaml", content=index)]), HEADERS)


def test_a_backslash_in_the_name_of_a_snapshot_leads_nowhere(server: Daemon, fingerprint: str) -> None:
    """Another server chooses such names. tar took this one for `../container`, and others for `../usr/lib`."""
    name = r"..\057container"
    server.post(URL, {"name": "slanted", "source": {"type": "image", "fingerprint": fingerprint}})
    server.post(f"{URL}/slanted/snapshots", {"name": name})
    server.post(f"{URL}/slanted/backups", {"name": "b", "compression_algorithm": "none"})
    content = server.request("GET", f"{URL}/slanted/backups/b/export")[2]
    server.lxc("delete", "slanted")
    with tarfile.open(fileobj=io.BytesIO(content)) as made:
        assert f"backup/snapshots/{name}/rootfs" in made.getnames()
    server.ask("POST", URL, content, HEADERS)
    server.lxc("delete", "slanted")
