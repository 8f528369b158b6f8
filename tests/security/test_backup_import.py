"""Importing untrusted backups, whose author controls the configuration of the new container."""

import gzip
import io
import json
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.idmap import IdMapEntry
from lxdnode.drivers.storage import archive
from tests.harness.attacks.forged_backups import HEADERS, URL, files, forged
from tests.harness.attacks.forged_images import member, tarball
from tests.harness.attacks.guest import Outside
from tests.harness.daemons import ApiError, Daemon
from tests.harness.fakes import maas
from tests.harness.namespaces import run

__all__ = ["files"]

pytestmark = pytest.mark.slow

_NEW_SYSCALL_KEYS = ({"deny_default": "false"}, {"allow": "ioctl\nread"}, {"deny": "close_range errno 0"})


def privileged_configs(outside: Outside) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield configurations that grant host privileges, each with the expected error pattern."""
    hook = f"lxc.hook.pre-start = /usr/bin/touch {outside.path}/evil"
    yield {"config": {"raw.lxc": hook}}, "raw.lxc"
    yield {"config": {"security.privileged": "true"}}, "security.privileged"
    yield {"config": {"nvidia.runtime": "true", "environment.BASH_ENV": "evil"}}, "nvidia.runtime"
    yield {"config": {"security.guestapi.images": "true"}}, "security.guestapi.images"
    yield {"config": {"security.devlxd.images": "true"}}, "security.devlxd.images"  # Cached images may be private.
    yield {"config": {"boot.autostart": "true", "boot.autostart.delay": "999999999"}}, "boot.autostart.delay"
    for name in ("rtprio", "rtprio ", "14"):  # LXC treats these names as the same limit.
        yield {"config": {f"limits.kernel.{name}": "99"}}, f"limits.kernel.{name}"
    yield {"config": {"limits.processes": "4194304"}}, "limits.processes"
    all_ids = {"security.idmap.isolated": "true", "security.idmap.size": "9000000"}
    yield {"config": all_ids}, "security.idmap.size"  # Would leave no IDs for other isolated containers.
    for policy in ({"blacklist_default": "false"}, {"whitelist": "ioctl\nread"}, *_NEW_SYSCALL_KEYS):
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


def test_import_rejects_and_names_host_privileges(server: Daemon, files: bytes, outside: Outside) -> None:
    server.post("/1.0/profiles", {"name": "strong", "config": {"security.privileged": "true"}})
    for container, message in privileged_configs(outside):
        for content in (
            forged(files, "evil", container),
            forged(files, "evil", {}, {"name": "before", **container}),  # The snapshot could be restored later.
        ):
            with pytest.raises(ApiError, match=message):
                server.call("POST", URL, content, HEADERS)
    assert server.request("GET", f"{URL}/evil")[0] == 404
    server.delete("/1.0/profiles/strong")


@pytest.mark.parametrize(
    "hook",
    [{"nvidia.runtime": "true"}, {"raw.lxc": "lxc.hook.mount = /bin/true"}, {"raw.lxc": "lxc.include = /dev/null"}],
)
def test_import_cannot_set_environment_for_profile_hooks(server: Daemon, files: bytes, hook: dict[str, str]) -> None:
    """Hooks run in the host's file system, and bash executes the contents of BASH_ENV."""
    usual = server.get("/1.0/profiles/default")
    evil = {"profiles": ["default"], "config": {"environment.BASH_ENV": "$(id)"}}
    server.patch("/1.0/profiles/default", {"config": hook})
    try:
        for content in (forged(files, "evil", evil), forged(files, "evil", {}, {"name": "before", **evil})):
            with pytest.raises(ApiError, match="environment.BASH_ENV"):
                server.call("POST", URL, content, HEADERS)
        server.call("POST", URL, forged(files, "evil", {}), HEADERS)
    finally:
        server.lxc("delete", "evil", check=False)
        server.put("/1.0/profiles/default", usual)


def test_import_cannot_select_maas_subnet_by_volatile_keys(server: Daemon, files: bytes) -> None:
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
            server.call("POST", URL, forged(files, "evil", evil), HEADERS)
            assert [links for _, links in known.devices["evil"][1].values()] == [{"containers": "10.95.0.129"}]
        finally:
            server.lxc("delete", "evil", check=False)
            server.patch("/1.0", {"config": dict.fromkeys(settings, "")})
            server.put("/1.0/profiles/default", usual)


def test_import_discards_checkpoints(server: Daemon, files: bytes) -> None:
    """CRIU restores the user and namespaces that a checkpoint names, which could be host root."""
    content = forged(files, "giver", {"stateful": True}, {"name": "s1", "stateful": True})
    server.call("POST", URL, content, HEADERS)
    try:
        assert not server.get(f"{URL}/giver")["stateful"] and not server.get(f"{URL}/giver/snapshots/s1")["stateful"]
        pool = server.directory / "storage-pools/default"
        for volume in ("containers/giver", "snapshots/giver/s1"):
            assert (pool / volume / "rootfs").is_dir() and not (pool / volume / "state").exists()
    finally:
        server.lxc("delete", "giver")


@pytest.mark.parametrize("way", ["request", "setting"])
def test_trusted_import_allows_host_privileges(server: Daemon, files: bytes, outside: Outside, way: str) -> None:
    container, _words = next(privileged_configs(outside))
    content = forged(files, "trusted", container)
    if way == "setting":
        server.patch("/1.0", {"config": {"backups.trusted": "true"}})
    server.call("POST", f"{URL}?trusted=true" if way == "request" else URL, content, HEADERS)
    server.put(f"{URL}/trusted/state", {"action": "start"})
    assert (outside.path / "evil").exists()  # The hook did run as host root.
    server.lxc("delete", "--force", "trusted")
    server.patch("/1.0", {"config": {"backups.trusted": ""}})


@pytest.mark.parametrize("name", ["wg0", "evil0 "])
def test_import_rejects_nic_host_name(server: Daemon, files: bytes, name: str) -> None:
    """A firewall may trust the name `wg0`. A trailing space could let the container become the host's router."""
    nic = {"type": "nic", "nictype": "p2p", "host_name": name}
    with pytest.raises(ApiError, match=rf"device eth0 \(nic {name}\)"):
        server.call("POST", URL, forged(files, "router", {"devices": {"eth0": nic}}), HEADERS)


@pytest.mark.parametrize("nic", [{"nictype": "bridged", "parent": "br-admin"}, {"network": "br-admin"}])
def test_import_rejects_arbitrary_host_bridge(server: Daemon, files: bytes, nic: dict[str, str]) -> None:
    with pytest.raises(ApiError, match=r"device eth0 \(nic br-admin\)"):
        server.call("POST", URL, forged(files, "guest", {"devices": {"eth0": {"type": "nic", **nic}}}), HEADERS)


@pytest.mark.parametrize("nictype", ["bridged", "macvlan"])
def test_import_rejects_arbitrary_vlan(server: Daemon, files: bytes, nictype: str) -> None:
    """An Open vSwitch port without a VLAN tag is in all VLANs."""
    usual = server.get("/1.0/profiles/default")
    nic = {"type": "nic", "nictype": "bridged", "parent": "br-trunk"}
    server.patch("/1.0/profiles/default", {"devices": {"eth1": nic | {"nictype": nictype, "vlan": "100"}}})
    try:
        for vlan in ({"vlan": "10"}, {"vlan": "0"}, {}):
            with pytest.raises(ApiError, match=r"device eth1 \(nic br-trunk"):
                server.call("POST", URL, forged(files, "hopper", {"devices": {"eth1": nic | vlan}}), HEADERS)
        if nictype == "bridged":
            server.call("POST", URL, forged(files, "hopper", {"devices": {"eth1": nic | {"vlan": "100"}}}), HEADERS)
    finally:
        server.lxc("delete", "hopper", check=False)
        server.put("/1.0/profiles/default", usual)


def test_nic_host_name_with_trailing_space_is_rejected(server: Daemon) -> None:
    nic = {"type": "nic", "nictype": "p2p", "host_name": "evil0 "}
    with pytest.raises(ApiError, match="Network interface contains invalid characters"):
        server.post(URL, {"name": "trimmed", "source": {"type": "none"}, "devices": {"eth0": nic}})


def test_import_rejects_too_many_nics(server: Daemon, files: bytes) -> None:
    """These NICs would use up the bridge's ports, and naming thousands more would stall the daemon."""
    nics = {f"n{number}": {"type": "nic", "network": "lxdbr0"} for number in range(1023)}
    with pytest.raises(ApiError, match="1023 devices"):
        server.call("POST", URL, forged(files, "crowd", {"devices": nics}), HEADERS)


@pytest.mark.parametrize("end", ["\n", "\r"])
def test_config_value_cannot_inject_lxc_config_line(server: Daemon, files: bytes, outside: Outside, end: str) -> None:
    """LXC runs hooks as host root."""
    hook = f"{end}lxc.hook.pre-start = /usr/bin/touch {outside.path}/evil{end}#"
    config = {"environment.A": f"b{hook}", "volatile.eth0.name": f"eth0{hook}"}
    devices = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}}
    server.call("POST", URL, forged(files, "hooked", {"config": config, "devices": devices}), HEADERS)
    assert server.get(f"{URL}/hooked")["config"]["volatile.eth0.name"] == "eth0"
    server.put(f"{URL}/hooked/state", {"action": "start"})
    server.put(f"{URL}/hooked/state", {"action": "stop", "force": True})
    server.delete(f"{URL}/hooked")
    assert outside.is_untouched()


async def test_decompression_bomb_does_not_fill_host_disk(tmp_path: Path) -> None:
    """The decompressed backup is stored temporarily on the file system that also holds the database."""
    run("mount", "-t", "tmpfs", "-o", "size=10M", "none", str(tmp_path))
    try:
        (tmp_path / "backup").write_bytes(gzip.compress(bytes(20 << 20)))
        with pytest.raises(DriverError):
            await archive.decompress(tmp_path / "backup", tmp_path / "plain")
        assert os.statvfs(tmp_path).f_bavail > 0
    finally:
        run("umount", "--lazy", str(tmp_path))  # The sandbox's first process may still have the output open.


def test_static_address_cannot_inject_dnsmasq_entry(server: Daemon, files: bytes) -> None:
    """An extra line in the dnsmasq hosts file would let the container take over another container's name."""
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"}
    more = "\n02:00:00:00:00:01,10.95.0.66,somebody"
    for address in ({"ipv4.address": f"10.95.0.77{more}"}, {"ipv6.address": f"fd42::5%zone{more}"}):
        with pytest.raises(ApiError, match="Not an IP address"):
            server.call("POST", URL, forged(files, "namesake", {"devices": {"eth0": nic | address}}), HEADERS)


def test_import_regenerates_invalid_mac_address(server: Daemon, files: bytes) -> None:
    """A wildcard MAC address in the dnsmasq hosts file would deny addresses to the whole network."""
    config = {"volatile.eth0.hwaddr": "*:*:*:*:*:*,ignore"}
    server.call("POST", URL, forged(files, "greedy", {"config": config}), HEADERS)
    assert server.get(f"{URL}/greedy")["config"]["volatile.eth0.hwaddr"].startswith("00:16:3e:")
    server.delete(f"{URL}/greedy")


@pytest.mark.parametrize(
    "ids",
    ["garbage", msgspec.json.encode([IdMapEntry(True, True, 7, 7, 1)] * 5000).decode(), '[{"more":' + "[" * 5000],
    ids=["garbage", "long", "deep"],
)
def test_invalid_idmap_is_rejected_before_shifting(server: Daemon, files: bytes, ids: str) -> None:
    """Shifting many files with a huge ID map can take hours, and daemon startup waits for it."""
    server.call("POST", URL, forged(files, "slow", {"config": {"volatile.last_state.idmap": ids}}), HEADERS)
    with pytest.raises(ApiError, match="id map"):
        server.put(f"{URL}/slow/state", {"action": "start"})
    server.delete(f"{URL}/slow")


@pytest.mark.parametrize("time", ["9999-12-31T23:59:59-12:00", "0001-01-01T00:00:00+12:00"])
def test_out_of_range_timestamp_does_not_break_listing(server: Daemon, files: bytes, time: str) -> None:
    """Regression: containers could no longer be listed, and `lxc` could not delete this one."""
    times = {"created_at": time, "last_used_at": time}
    server.call("POST", URL, forged(files, "timeless", times, {"name": "s1", "expires_at": time, **times}), HEADERS)
    try:
        assert "timeless" in server.lxc("list").stdout.decode()
        assert server.get(f"{URL}/timeless/snapshots?recursion=1")[0]["name"] == "timeless/s1"
        server.post(f"{URL}/timeless/backups", {"name": "b"})
    finally:
        server.delete(f"{URL}/timeless")


def test_container_is_deletable_after_restoring_unknown_architecture(server: Daemon, files: bytes) -> None:
    server.call("POST", URL, forged(files, "strange", {}, {"name": "s1", "architecture": "pdp11"}), HEADERS)
    server.put(f"{URL}/strange", {"restore": "s1"})
    server.lxc("delete", "strange")


def test_import_rejects_empty_snapshot_name(server: Daemon, files: bytes) -> None:
    """An unnamed snapshot would be stored in the parent directory of all the container's snapshots."""
    with pytest.raises(ApiError, match="Snapshot name must not be empty"):
        server.call("POST", URL, forged(files, "nameless", {}, {"name": ""}, {"name": "s1"}), HEADERS)
    assert server.request("GET", f"{URL}/nameless")[0] == 404


@pytest.mark.parametrize(
    ("names", "message"), [(["s1", "s1"], "snapshot twice"), ([f"s{number}" for number in range(5001)], "at most 5000")]
)
def test_import_rejects_duplicate_or_too_many_snapshots(server: Daemon, names: list[str], message: str) -> None:
    """Validating a snapshot's keys once per mention in the index would stall the daemon."""
    described = {"container": {"name": "echo"}, "snapshots": [{"name": name} for name in names]}
    index = json.dumps({"name": "echo", "snapshots": names, "config": described}).encode()
    with pytest.raises(ApiError, match=message):
        server.call("POST", URL, tarball([member("backup/index.yaml", content=index)]), HEADERS)


def test_backslash_in_snapshot_name_is_not_a_tar_escape(server: Daemon, fingerprint: str) -> None:
    """A remote server can choose such a name, which tar would unescape to `../container`."""
    name = r"..\057container"
    server.post(URL, {"name": "slanted", "source": {"type": "image", "fingerprint": fingerprint}})
    server.post(f"{URL}/slanted/snapshots", {"name": name})
    server.post(f"{URL}/slanted/backups", {"name": "b", "compression_algorithm": "none"})
    content = server.request("GET", f"{URL}/slanted/backups/b/export")[2]
    server.lxc("delete", "slanted")
    with tarfile.open(fileobj=io.BytesIO(content)) as created:
        assert f"backup/snapshots/{name}/rootfs" in created.getnames()
    server.call("POST", URL, content, HEADERS)
    server.lxc("delete", "slanted")
