"""Static DHCP leases follow the database and are updated incrementally."""

import random
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace

from lxdnode.drivers.network import dnsmasq
from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.node.networks import static_leases
from lxdnode.node.networks.static_leases import LeaseWriter, NetworkLeases, StaticLeases, needs_reload
from lxdnode.node.records.instances import INSTANCES, STATUS, Expanded, Instance, Status, expand
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import REFS, Marker, R, Table, View
from lxdnode.raft.fsm import state
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import change
from tests.harness.raft.transactions import member_put

LEASED = "00:16:3e:00:00:09"


async def store_with(names: str, directory: Path, nursery: trio.Nursery) -> Store:
    """Return a store with one container per letter, each with a NIC on `br0` from its profile."""
    log = RaftNode.create(directory, cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store = Store(log, 1, SCHEMA)
    await put(store, PROFILES, "p", on("br0"))
    for name in names:
        await put(store, INSTANCES, name, Instance(name=name, member=1, pool="default", profiles=["p"]))
        await put(store, REFS, INSTANCES.reference(name), Marker(), PROFILES.reference("p"))
        await put(store, STATUS, name, with_address(f"00:16:3e:00:00:0{name}"))
    return store


def on(network: str) -> Profile:
    return Profile(name="p", devices={"eth0": {"type": "nic", "nictype": "bridged", "parent": network}})


def with_address(hwaddr: str) -> Status:
    return Status(volatile={"volatile.eth0.hwaddr": hwaddr})


async def put(store: Store, table: Table[R], id: str, record: R, group: str = "") -> None:
    await store.transact(lambda draft: draft.put(table, id, record, group), requestor="test", request="put")


async def ends(hosts: StaticLeases, store: Store) -> dict[str, list[str]]:
    """Map each network to the last digit of each of its MAC addresses."""
    await hosts.update(store.log, {})
    hosts.forget_changes(())
    return {name: sorted(hwaddr[-1] for hwaddr in leases.by_hwaddr) for name, leases in hosts.networks.items()}


async def test_only_changed_containers_are_read(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, hosts, read = await store_with("abc", tmp_path / "raft", nursery), StaticLeases(), list[str]()
    assert await ends(hosts, store) == {"br0": ["a", "b", "c"]}

    def counted(view: View, id: str) -> Expanded:
        read.append(id)
        return expand(view, id)

    monkeypatch.setattr(static_leases, "expand", counted)
    await put(store, STATUS, "a", with_address("00:16:3e:00:00:0f"))
    await store.transact(lambda draft: draft.delete(INSTANCES, "b"), requestor="test", request="delete")
    assert await ends(hosts, store) == {"br0": ["c", "f"]}
    assert read == ["a"]


async def test_profile_change_updates_all_its_containers(tmp_path: Path, nursery: trio.Nursery) -> None:
    store, hosts = await store_with("ab", tmp_path / "raft", nursery), StaticLeases()
    assert await ends(hosts, store) == {"br0": ["a", "b"]}
    await put(store, PROFILES, "p", on("br1"))
    assert await ends(hosts, store) == {"br1": ["a", "b"]}


async def test_changes_are_found_after_many_other_writes(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "TRAIL_LIMIT", 1)
    store, hosts = await store_with("ab", tmp_path / "raft", nursery), StaticLeases()
    assert await ends(hosts, store) == {"br0": ["a", "b"]}
    await store.transact(lambda draft: draft.delete(INSTANCES, "a"), requestor="test", request="delete")
    await put(store, STATUS, "b", with_address("00:16:3e:00:00:0f"))
    assert await ends(hosts, store) == {"br0": ["f"]}


async def test_full_rescan_after_joining_cluster(tmp_path: Path, nursery: trio.Nursery) -> None:
    own, joined = await store_with("ab", tmp_path / "own", nursery), await store_with("cd", tmp_path / "new", nursery)
    hosts = StaticLeases()
    assert await ends(hosts, own) == {"br0": ["a", "b"]}
    assert await ends(hosts, joined) == {"br0": ["c", "d"]}


async def test_contested_address_goes_to_the_running_instance(tmp_path: Path, nursery: trio.Nursery) -> None:
    store = await store_with("ab", tmp_path, nursery)
    hosts = StaticLeases()
    for winner, loser in ("ba", "ab"):
        await put(store, STATUS, loser, with_address("01"))
        await put(store, STATUS, winner, replace(with_address("01"), state="Running"))
        await hosts.update(store.log, {})
        assert list(hosts.networks["br0"].by_label) == [winner]
    await hosts.update(store.log, {("br0", "01"): "b"})
    assert list(hosts.networks["br0"].by_label) == ["b"]


def bridge_in(directory: Path, **config: str) -> Bridge:
    bridge = Bridge(directory, "br0", {"ipv4.address": "10.0.0.1/24", **config})
    (bridge.directory / "dnsmasq.hosts").mkdir(parents=True)
    return bridge


def files_of(bridge: Bridge) -> dict[str, str]:
    return {path.name: path.read_text() for path in (bridge.directory / "dnsmasq.hosts").iterdir()}


async def test_random_changes_give_the_files_of_a_fresh_start(tmp_path: Path, nursery: trio.Nursery) -> None:
    store = await store_with("abcde", tmp_path / "raft", nursery)
    choose = random.Random(1).choice
    hosts = StaticLeases()
    bridge = bridge_in(tmp_path)
    writer = LeaseWriter(hosts.networks["br0"])
    addresses = ["10.0.0.2", "10.0.0.3"]
    for step in range(150):
        id = choose("abcde")
        nic = on(choose(["br0", "br0", "br1"])).devices["eth0"]
        nic |= {"hwaddr": choose("1234"), "ipv4.address": choose(["", *addresses])}
        name = choose([id, id.upper(), id * 2])
        await put(store, INSTANCES, id, Instance(name=name, member=choose([1, 2]), devices={"eth0": nic}))
        held = choose([{}, {("br0", choose([*"1234", *addresses])): choose("abcde")}])
        await hosts.update(store.log, held)
        await writer.write_changes(store.view(), bridge, held)

        fresh = StaticLeases()
        expected = bridge_in(tmp_path / str(step))
        await fresh.update(store.log, held)
        await LeaseWriter(fresh.networks["br0"]).write_changes(store.view(), expected, held)
        assert files_of(bridge) == files_of(expected)


@pytest.mark.parametrize(
    ("config", "names"),
    [
        ({}, {"local", "moved", "static"}),
        ({"bridge.external_interfaces": "eth1"}, {"local", "moved", "static", "remote"}),
    ],
)
async def test_dnsmasq_gets_only_the_leases_that_it_needs(
    tmp_path: Path, config: dict[str, str], names: set[str]
) -> None:
    leases = NetworkLeases()
    leases.put(StaticLease("local", "01"), is_local=True)
    leases.put(StaticLease("remote", "02"), is_local=False)
    leases.put(StaticLease("static", "03", "10.0.0.3"), is_local=False)
    leases.put(StaticLease("moved", LEASED), is_local=False)
    bridge = bridge_in(tmp_path, **config)
    (bridge.directory / "dnsmasq.leases").write_text(f"0 {LEASED} 10.0.0.9 old-name *\n")
    await LeaseWriter(leases).write_changes(View(state.State()), bridge, {})
    assert files_of(bridge).keys() == names


@pytest.mark.parametrize(
    ("obsolete", "total", "is_asking", "expected"),
    [
        ([], 0, True, False),
        ([StaticLease("a", "stopped")], 9, True, False),
        ([StaticLease("a", "stopped")], 0, False, True),
        ([StaticLease("a", "running")], 9, False, True),
        ([StaticLease("a", "stopped", "10.0.0.2")], 9, False, False),
        ([StaticLease("a", "stopped", "10.0.0.2")], 9, True, True),
    ],
)
def test_dnsmasq_reloads_only_if_an_obsolete_lease_matters(
    obsolete: list[StaticLease], total: int, is_asking: bool, expected: bool
) -> None:
    assert needs_reload(obsolete, total, {"running"}, is_asking=is_asking) == expected


async def test_lease_of_a_static_address_is_released_when_its_holder_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = AsyncMock()
    monkeypatch.setattr(Bridge, "release_leases", release)  # It would start a dnsmasq.
    bridge = bridge_in(tmp_path)
    (bridge.directory / "dnsmasq.leases").write_text(f"0 {LEASED} 10.0.0.9 holder *\n")
    leases = NetworkLeases()
    writer = LeaseWriter(leases)
    leases.put(StaticLease("owner", "01", "10.0.0.9"), is_local=True)
    for held in ({("br0", LEASED): "holder"}, {}):
        assert not release.called
        leases.put(StaticLease("holder", LEASED), is_local=True)
        await writer.write_changes(View(state.State()), bridge, held)
    release.assert_called_once_with({LEASED})


@pytest.mark.parametrize("has_address", [False, True])
async def test_freed_static_address_is_offered_to_a_guest_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_address: bool
) -> None:
    reload = Mock()
    monkeypatch.setattr(dnsmasq, "reload", reload)
    bridge = bridge_in(tmp_path)
    (bridge.directory / "dnsmasq.leases").write_text(f"0 {LEASED} 10.0.0.8 guest *\n" if has_address else "")
    held = {("br0", LEASED): "guest"}
    leases = NetworkLeases()
    writer = LeaseWriter(leases)
    leases.put(StaticLease("guest", LEASED), is_local=True)
    leases.put(StaticLease("stopped", "01", "10.0.0.9"), is_local=True)
    await writer.write_changes(View(state.State()), bridge, held)
    leases.discard("01")
    await writer.write_changes(View(state.State()), bridge, held)
    assert reload.called != has_address
