"""The check of project limits and restrictions on transactions, and the declarations that it relies on."""

import shutil
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.storage import archive
from lxdnode.node.errors import Forbidden, Invalid, TooLarge
from lxdnode.node.exports import importer
from lxdnode.node.instances import db as instance_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.projects import addresses, admission, limits, record_budget, restrictions
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects.keys import FEATURES, PROJECT_KEYS
from lxdnode.node.projects.uploads import Upload
from lxdnode.node.records.instance_keys import INSTANCE_KEYS
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.networks import FORWARDS, NETWORKS, Forward, Network
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.projects import Project
from lxdnode.node.records.storage import VOLUMES, Volume
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import apply
from lxdnode.raft.fsm.transaction import Conflict
from tests.harness.fakes.container_db import HOST, ROOT, ContainerDatabase

RESTRICTED = {"restricted": "true"}
MANAGED_NIC = {"type": "nic", "network": "lxdbr0"}
HOST_DISK = {"type": "disk", "path": "/mnt"}
DISK_PATHS = {"restricted.devices.disk": "allow", "restricted.devices.disk.paths": "/srv/a, /srv/b/"}


class Database(ContainerDatabase):
    """A database that enforces projects, with the network `lxdbr0` and the project `p`."""

    def __init__(self, config: dict[str, str]) -> None:
        super().__init__()

        def prepare(tx: Tx) -> None:
            tx.put(NETWORKS, "n1", Network(name="lxdbr0", phase="created"))
            tx.register_name(NETWORKS.kind, "lxdbr0", "n1")
            for kind in ("macvlan", "physical"):
                tx.put(NETWORKS, kind, Network(name=kind, type=kind, phase="created"))
                tx.register_name(NETWORKS.kind, kind, kind)
            project_db.create(tx, "p", "", config)
            profile_db.replace(tx, "p", "default", "", {}, ROOT)

        self.transact(prepare)

    def transact(self, rule: Callable[[Tx], Any]) -> Any:
        def checked(tx: Tx) -> None:
            rule(tx)
            admission.check_transaction(tx)

        super().transact(checked)

    def prepared(self, func: Callable[[Tx], object]) -> Tx:
        """Return a checked transaction that has not been committed."""
        func(tx := Tx(self.state))
        admission.check_transaction(tx)
        return tx


def creation(name: str, project: str = "p", **fields: Any) -> Callable[[Tx], object]:
    return lambda tx: instance_db.reserve(tx, name, instance_db.InstanceSpec(name, project=project, **fields), HOST, "")


@pytest.mark.parametrize(
    ("config", "keys", "is_restored", "refusal"),
    [
        ({"features.networks": "true"}, {}, True, ""),
        ({"features.networks": "true"}, {"network": "lxdbr0"}, True, ""),
        ({"features.networks": "true"}, {}, False, 'create the network "gone" first'),
        ({"features.networks": "true"}, {"host_name": "eth1"}, True, '"host_name" is forbidden'),
        ({"features.networks": "true", "restricted.devices.nic": "block"}, {}, True, "Network devices are forbidden"),
        ({}, {}, True, "Only managed network devices"),
    ],
)
def test_instance_can_be_restored_before_its_overlay(
    config: dict[str, str], keys: dict[str, str], is_restored: bool, refusal: str
) -> None:
    database = Database(RESTRICTED | config)
    nic = {"type": "nic", "network": "gone"} | keys
    create = creation("c", devices={"eth0": nic}, is_restored=is_restored)
    if refusal:
        with pytest.raises(Forbidden, match=refusal):
            database.transact(create)
    else:
        database.transact(create)
        assert expand(database.view, "c").networks == {"eth0": {"parent": f"p/{nic['network']}"}}  # No host has that.
        record = replace(expand(database.view, "c").record, config={"user.note": "changed"})
        database.transact(lambda tx: tx.put(INSTANCES, "c", record))


def test_every_container_key_is_declared() -> None:
    assert [key.name for key in INSTANCE_KEYS if key.name not in restrictions.KEY_RULES] == []
    assert all(PROJECT_KEYS.find(rule.restriction) for rule in restrictions.KEY_RULES.values() if rule.restriction)


def test_no_volatile_key_needs_a_restriction() -> None:
    """The admission check skips `volatile.*`. A dangerous key must be protected in `instances/config/volatile.py`."""
    assert not any(rule.restriction for key, rule in restrictions.KEY_RULES.items() if key.startswith("volatile."))


def test_every_device_type_and_key_is_declared() -> None:
    assert restrictions.DEVICE_RULES.keys() == DEVICE_TYPES.keys()
    for name, rule in restrictions.DEVICE_RULES.items():
        if rule is not None:
            key = PROJECT_KEYS.find(rule.restriction)
            assert key is not None
            if "managed" in key.choices:
                assert rule.managed_keys | rule.host_keys == {key.name for key in DEVICE_TYPES[name].keys}


def test_undeclared_keys_and_devices_are_forbidden() -> None:
    project, view = Project(name="p", config=RESTRICTED), Database({}).view
    with pytest.raises(Forbidden, match='"security.future" .* forbidden'):
        restrictions.check_config(project, "c", {"security.future": "1"})
    for device in ({"type": "future"}, ROOT["root"] | {"raw.mount.options": "suid"}):
        with pytest.raises(Forbidden, match='Invalid device "d"'):
            restrictions.check_devices(view, project, "c", {"d": device})


@pytest.mark.parametrize(
    ("key", "value", "restriction"),
    [
        ("security.privileged", "YES", "privilege"),
        ("security.nesting", "1", "nesting"),
        ("raw.lxc", "lxc.cap.drop=", "lowlevel"),
        ("raw.idmap", "both 0 0", "lowlevel"),
        ("linux.kernel_modules", "dummy", "lowlevel"),
        ("security.idmap.base", "0", "lowlevel"),
        ("security.syscalls.deny_default", "off", "lowlevel"),
        ("limits.kernel.rtprio", "99", "lowlevel"),
        ("nvidia.runtime", "true", "lowlevel"),
        ("boot.autostart.delay", "31", "lowlevel"),
    ],
)
def test_forbidden_key_is_named_with_its_restriction(key: str, value: str, restriction: str) -> None:
    with pytest.raises(
        Forbidden, match=rf'"{key}" on container "c" of project "p".*restricted.containers.{restriction}'
    ):
        Database(RESTRICTED).transact(creation("c", config={key: value}))
    for config in (RESTRICTED | {f"restricted.containers.{restriction}": "allow"}, {"restricted": "false"}):
        Database(config).transact(creation("c", config={key: value}))


@pytest.mark.parametrize(
    ("config", "device", "message"),
    [
        ({}, MANAGED_NIC, ""),
        ({}, {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}, ""),
        ({}, {"type": "nic", "nictype": "physical", "parent": "lxdbr0"}, "Only managed"),
        ({}, {"type": "nic", "network": "br-host"}, "Only managed"),
        ({}, MANAGED_NIC | {"host_name": "eth1"}, '"host_name" is forbidden .restricted.devices.nic is "managed"'),
        ({}, MANAGED_NIC | {"vlan": "7"}, '"vlan" is forbidden'),
        ({}, MANAGED_NIC | {"security.port_isolation": "true"}, ""),
        ({}, MANAGED_NIC | {"vlan.tagged": "7"}, '"vlan.tagged" is forbidden'),
        ({}, MANAGED_NIC | {"ipv4.routes": "10.0.0.0/8"}, '"ipv4.routes" is forbidden'),
        ({}, {"type": "nic", "network": "macvlan"}, ""),
        ({}, {"type": "nic", "network": "physical"}, "Physical networks are forbidden"),
        ({}, {"type": "nic", "nictype": "bridged", "parent": "macvlan"}, "Only managed"),
        ({}, {"type": "nic", "nictype": "routed", "parent": "lxdbr0"}, "Only managed"),
        ({"restricted.networks.access": "lxdbr0"}, {"type": "nic", "network": "macvlan"}, "restricted.networks.access"),
        (
            {"restricted.devices.nic": "allow", "restricted.networks.access": "lxdbr0"},
            {"type": "nic", "nictype": "routed"},
            "must have an allowed network as its parent",
        ),
        ({"restricted.networks.access": "other"}, MANAGED_NIC, "restricted.networks.access"),
        ({"restricted.devices.nic": "block"}, MANAGED_NIC, "Network devices are forbidden"),
        ({"restricted.devices.nic": "allow"}, {"type": "nic", "nictype": "p2p", "host_name": "veth1"}, ""),
        ({}, HOST_DISK | {"source": "/etc"}, "not backed by a pool"),
        ({}, HOST_DISK | {"source": "data", "pool": "default"}, ""),
        ({"restricted.devices.disk": "block"}, HOST_DISK | {"source": "data", "pool": "default"}, "Disk devices are"),
        (DISK_PATHS, HOST_DISK | {"source": "data", "pool": "default"}, ""),
        (DISK_PATHS, HOST_DISK | {"source": "/srv/b/x"}, ""),
        (DISK_PATHS, HOST_DISK | {"source": "/srv/ab"}, "restricted.devices.disk.paths"),
        (DISK_PATHS, HOST_DISK | {"source": "/srv/a/../../etc"}, "not allowed"),
        (DISK_PATHS, HOST_DISK | {"source": "srv/a"}, "not allowed"),
        ({}, {"type": "proxy", "listen": "tcp:0.0.0.0:80", "connect": "tcp:127.0.0.1:80"}, "restricted.devices.proxy"),
        ({}, {"type": "unix-char", "path": "/dev/null"}, "restricted.devices.unix-char"),
        ({"restricted.devices.unix-char": "allow"}, {"type": "unix-char", "path": "/dev/null"}, ""),
        ({}, {"type": "none"}, ""),
    ],
)
def test_device_restrictions(config: dict[str, str], device: dict[str, str], message: str) -> None:
    database = Database(RESTRICTED | config)
    if message:
        with pytest.raises(Forbidden, match=message):
            database.transact(creation("c", devices={"d": device}))
    else:
        database.transact(creation("c", devices={"d": device}))


def test_raw_idmap_is_confined_to_the_listed_ids() -> None:
    database = Database(RESTRICTED | {"restricted.idmap.uid": "1000-1009", "restricted.idmap.gid": "1000"})
    database.create("c", project="p", config={"raw.idmap": "both 1000 1000\nuid 1001-1009 1-9"})
    for mapping in ("both 1001 1", "uid 1005-1010 5-10", "gid 0 0"):
        with pytest.raises(Forbidden, match="restricted.idmap.uid"):
            database.update("c", config={"raw.idmap": mapping})


def test_volumes_cannot_have_unsafe_mount_options() -> None:
    def add_volume(options: str) -> Callable[[Tx], object]:
        volume = Volume(name="v", member=1, project="p", config={"block.mount_options": options})
        return lambda tx: tx.put(VOLUMES, "v", volume, "p1")

    database = Database(RESTRICTED)
    database.transact(add_volume("discard,noatime"))
    with pytest.raises(Forbidden, match='"block.mount_options" .* custom volume "v" .*restricted.containers.lowlevel'):
        database.transact(add_volume("discard,errors=panic"))
    database.create("c", project="p")
    old = database.view.get_by_name(INSTANCES, "c", "p")[1]
    with pytest.raises(Forbidden, match='"block.mount_options" .* container "c"'):
        database.transact(
            lambda tx: tx.put(INSTANCES, "c", replace(old, volume={"block.mount_options": "errors=panic"}))
        )


def test_isolation_is_required_even_if_the_key_is_absent() -> None:
    database = Database(RESTRICTED | {"restricted.containers.privilege": "isolated"})
    database.create("c", project="p", config={"security.idmap.isolated": "true"})
    with pytest.raises(Forbidden, match="Non-isolated containers are forbidden"):
        database.update("c", config={})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("limits.cpu", "0-1"),
        ("limits.memory", "10%"),
        ("limits.memory", ""),
        ("limits.processes", "-1"),
        ("limits.cpu", "0"),
    ],
)
def test_container_needs_a_fixed_amount_of_a_limited_resource(key: str, value: str) -> None:
    with pytest.raises(Forbidden, match=f'has "{key}", but container "c" has'):
        Database({key: "100"}).transact(creation("c", config={key: value}))


def test_network_limit_counts_the_networks_of_the_default_project() -> None:
    database = Database({})
    with pytest.raises(Invalid, match='"limits.networks" is too low: current total is 3'):
        database.transact(lambda tx: project_db.replace(tx, "default", "", {"limits.networks": "0"}))
    database.transact(lambda tx: project_db.replace(tx, "default", "", {"limits.networks": "3"}))
    with pytest.raises(Forbidden, match="Reached maximum number of networks"):
        database.transact(lambda tx: tx.put(NETWORKS, "n2", Network(name="second")))


def _resize(name: str) -> Callable[[Tx], object]:
    return lambda tx: instance_db.update(tx, name, HOST, config={"limits.cpu": "2"}, devices={}, profiles=["default"])


def _limit(tx: Tx) -> None:
    project_db.replace(tx, "p", "", {"limits.cpu": "2"} | dict.fromkeys(FEATURES, "true"))


@pytest.mark.parametrize(
    ("config", "first", "second"),
    [
        ({"limits.cpu": "3"}, _resize("a"), _resize("b")),
        ({"limits.cpu": "3"}, _resize("a"), creation("c", config={"limits.cpu": "1"})),
        ({}, _resize("a"), _limit),
        ({}, _limit, _resize("a")),
    ],
)
def test_concurrent_changes_that_together_exceed_a_limit_conflict(
    config: dict[str, str], first: Callable[[Tx], object], second: Callable[[Tx], object]
) -> None:
    database = Database(config)
    for name in "ab":
        database.create(name, project="p", config={"limits.cpu": "1"})
    changes = [database.prepared(func).transaction("test", "TEST", 1) for func in (first, second)]
    state = apply(database.state, database.state.index + 1, changes).state
    assert [isinstance(state.outcome(change.id), Conflict) for change in changes] == [False, True]


@pytest.mark.parametrize(("config", "expected"), [({}, {"new"}), ({"limits.instances": "9"}, {"new", "own"})])
def test_check_reads_only_the_containers_of_a_limited_project(
    monkeypatch: pytest.MonkeyPatch, config: dict[str, str], expected: set[str]
) -> None:
    database, decode = Database(config), Mock(wraps=INSTANCES.decode)
    database.create("own", project="p")
    database.create("foreign")
    limits.usage(Tx(database.state).peek, "p")  # Its indexes read each instance once.
    creation("new")(tx := Tx(database.state))
    monkeypatch.setattr(INSTANCES, "decode", decode)
    admission.check_transaction(tx)
    assert {call.args[2] for call in decode.call_args_list} == expected


def test_soft_memory_limit_cannot_evade_the_project_limit() -> None:
    soft = {"limits.memory": "1MiB", "limits.memory.enforce": "soft"}
    Database({"limits.instances": "1"}).transact(creation("c", config=soft))
    with pytest.raises(Forbidden, match='has "limits.memory.enforce" "soft": set it to "hard"'):
        Database({"limits.memory": "1GiB"}).transact(creation("c", config=soft))


@pytest.mark.parametrize(
    "device",
    [
        {"type": "gpu"},
        {"type": "infiniband", "nictype": "physical", "parent": "ib0"},
        {"type": "unix-block", "path": "/dev/sda", "major": "8", "minor": "0"},
        {"type": "unix-hotplug", "vendorid": "1234"},
        {"type": "usb", "vendorid": "1234"},
    ],
    ids=lambda device: device["type"],
)
def test_host_device_needs_its_own_exception(device: dict[str, str]) -> None:
    key, create = f"restricted.devices.{device['type']}", creation("c", devices={"host": device})
    with pytest.raises(Forbidden, match=key):
        Database(RESTRICTED | {"restricted.devices.proxy": "allow"}).transact(create)
    Database(RESTRICTED | {key: "allow"}).transact(create)


def test_qemu_key_needs_the_exception_for_virtual_machines() -> None:
    key, create = "restricted.virtual-machines.lowlevel", creation("c", config={"raw.qemu": "-S"})
    with pytest.raises(Forbidden, match=key):
        Database(RESTRICTED).transact(create)
    Database(RESTRICTED | {key: "allow"}).transact(create)


def test_restricted_container_cannot_take_all_ports_of_a_bridge() -> None:
    database, nics = Database(RESTRICTED), {f"eth{number}": MANAGED_NIC for number in range(16)}
    database.transact(creation("a", devices=nics))
    with pytest.raises(Forbidden, match="Too many network devices .* it has 17, and at most 16"):
        database.transact(creation("b", devices=nics | {"more": MANAGED_NIC}))


@pytest.mark.parametrize("source", ["agent:config", "cloud-init:config"])
def test_restricted_vm_has_one_generated_drive_of_each_kind(source: str) -> None:
    drives = {kind: {"type": "disk", "source": f"{kind}:config"} for kind in ("agent", "cloud-init")}
    more = {"more": {"type": "disk", "source": source}}
    database = Database(RESTRICTED | {"restricted.devices.disk": "allow"})
    database.transact(creation("a", type="virtual-machine", devices=drives))
    with pytest.raises(Forbidden, match=f"Too many disks with source={source}"):
        database.transact(creation("b", type="virtual-machine", devices=drives | more))
    with pytest.raises(Forbidden, match='Too many disks .* on virtual machine "a"'):
        database.transact(lambda tx: profile_db.replace(tx, "p", "default", "", {}, ROOT | more))
    Database({}).transact(creation("b", type="virtual-machine", devices=drives | more))


def test_concurrent_uploads_share_the_disk_limit(tmp_path: Path) -> None:
    view = Database({"limits.disk": "100"}).view
    with closing(Upload(view, "p", tmp_path)) as first, closing(Upload(view, "p", tmp_path)) as second:
        first.add(60)
        with pytest.raises(TooLarge, match="limits.disk"):
            second.add(60)
        first.close()
        second.add(100)


async def test_received_backup_counts_until_it_is_discarded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def chunks() -> AsyncGenerator[bytes, None]:
        yield b"BZ" * 15
        yield b"BZ" * 15

    async def read(*_: object) -> bytes:
        return b"{name: c, backend: dir, pool: default}"

    async def receive() -> importer.Tarball:
        async with aclosing(chunks()) as body:
            return await importer.receive(tmp_path, body, upload=Upload(view, "p", tmp_path))

    view = Database({"restricted": "true"}).view
    usage = shutil.disk_usage(tmp_path)._replace(free=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(archive, "read", read)
    for _ in range(3):
        waiting = await receive()
        with pytest.raises(TooLarge, match="half of this member's free disk space"):
            await receive()
        waiting.discard()


def nic(**keys: str) -> dict[str, dict[str, str]]:
    return {"eth0": MANAGED_NIC | {key.replace("_", "."): value for key, value in keys.items()}}


@pytest.mark.parametrize(
    ("held", "wanted"),
    [
        (nic(ipv4_address="10.0.0.9"), nic(ipv4_address="10.0.0.9")),
        (nic(ipv6_address="fd00::a"), nic(ipv6_address="FD00:0::A")),
        (nic(hwaddr="00:16:3e:aa:bb:cc"), nic(hwaddr="00:16:3E:AA:BB:CC")),
        (nic(hwaddr="00:16:3e:aa:bb:cc"), nic(ipv6_address="fd00::216:3eff:feaa:bbcc")),
        (nic(ipv4_address="10.0.0.9"), nic(ipv4_routes="192.0.2.0/24,10.0.0.8/30")),
        (nic(ipv4_routes="10.0.0.8/30"), {"eth0": {"type": "nic", "nictype": "routed", "ipv4.address": "10.0.0.9"}}),
    ],
)
@pytest.mark.parametrize(("owner", "other"), [("default", "p"), ("p", "default")])
def test_address_is_not_shared_with_a_restricted_project(held: Any, wanted: Any, owner: str, other: str) -> None:
    database = Database(RESTRICTED | {"restricted.devices.nic": "allow"})
    database.create("holder", project=owner, devices=held)
    database.create("plain", project=other)
    with pytest.raises(Forbidden, match="an instance in another project"):
        database.create("new", project=other, devices=wanted)
    with pytest.raises(Forbidden, match="an instance in another project"):
        database.transact(lambda tx: profile_db.replace(tx, other, "default", "", {}, ROOT | wanted))
    database.create("copy", project=owner, devices=wanted)
    with pytest.raises(Forbidden, match="an instance in another project"):
        database.transact(lambda tx: instance_db.rename(tx, "copy", "copy", other))


def test_concurrent_choices_of_one_address_conflict() -> None:
    database = Database(RESTRICTED)
    both = [database.prepared(creation(one, one, devices=nic(ipv4_address="10.0.0.9"))) for one in ("p", "default")]
    result = apply(database.state, database.state.index + 1, [tx.transaction("", "", 1) for tx in both])
    assert isinstance(result.outcomes[1], Conflict)


def test_generated_mac_address_of_another_project_is_replaced_or_refused() -> None:
    database = Database(RESTRICTED)
    key = "volatile.eth0.hwaddr"
    database.create("holder", devices=nic())
    foreign = {key: expand(database.view, "holder").local[key]}
    database.create("imported", project="p", devices=nic(), config=foreign)
    database.update("imported", config=foreign, is_restored=True)
    assert expand(database.view, "imported").local[key] != foreign[key]
    with pytest.raises(Forbidden, match="MAC address"):
        database.update("imported", config=foreign)


async def test_addresses_that_lead_to_containers_are_refused_as_destinations() -> None:
    database = Database(RESTRICTED)
    bridge = Network(name="b", config={"ipv4.address": "10.7.0.1/24", "ipv6.address": "fd07::1/64"})
    database.transact(lambda tx: tx.put(NETWORKS, "b", bridge))
    database.transact(lambda tx: tx.put(NETWORKS, "f", Network(name="f", config={"bridge.mode": "fan"})))
    database.transact(lambda tx: tx.put(FORWARDS, "x", Forward(listen_address="203.0.113.1"), "b"))
    proxy = {"type": "proxy", "listen": "tcp:203.0.113.2:80", "connect": "tcp:127.0.0.1:80"}
    assert await addresses.destination_filter(database.view).check("203.0.113.2")
    database.create("web", devices=nic(ipv4_routes="203.0.113.8/30") | {"proxy": proxy})
    database.create("blocker", project="p", devices=nic(ipv4_address="203.0.113.99"))
    destinations = addresses.destination_filter(database.view)
    for host in ("10.7.0.9", "::ffff:10.7.0.9", "fd07::9", "240.1.2.3", "203.0.113.1", "203.0.113.2", "203.0.113.9"):
        with pytest.raises(Forbidden, match="instances"):
            await destinations.check(host)
    assert await destinations.check("203.0.113.99") == ["203.0.113.99"]


def test_restricted_project_has_a_default_budget_for_records_and_can_still_move_containers() -> None:
    database = Database(RESTRICTED)
    database.create("c1", project="p")
    for size in (400_000, 10_000, 1):
        with pytest.raises(Forbidden, match="limits.database"):
            for number in range(90):
                profile = Profile(name=f"p{size}-{number}", project="p", config={"user.data": "x" * size})
                database.transact(lambda tx, profile=profile: profile_db.create(tx, profile))
    assert record_budget.usage(database.view, "p") == 32 << 20
    with pytest.raises(Forbidden, match="limits.database"):
        database.update("c1", config={"volatile.base_image": "x" * 2000})
    moved = replace(expand(database.view, "c1").record, member=2, phase="moving", operation="x" * 2000)
    database.transact(lambda tx: tx.put(INSTANCES, "c1", moved))
