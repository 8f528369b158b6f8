"""Static DHCP leases follow the database and are updated incrementally."""

from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.node.instances.records import INSTANCES, STATUS, Expanded, Instance, Status, expand
from lxdnode.node.networks import used_by
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import REFS, Marker, R, Table, View
from lxdnode.raft.fsm import watch
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import change
from tests.harness.raft.transactions import member_put


async def store_with(names: str, directory: Path, nursery: trio.Nursery) -> Store:
    """Return a store with one container per letter, each with a NIC on `br0` from its profile."""
    log = RaftNode.create(directory, cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store = Store(log, 1)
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


async def ends(hosts: used_by.StaticLeases, store: Store) -> dict[str, list[str]]:
    """Map each network to the last digit of each of its MAC addresses."""
    return {name: [host.hwaddr[-1] for host in result] for name, result in (await hosts.by_network(store.log)).items()}


async def test_only_changed_containers_are_read(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, hosts, read = await store_with("abc", tmp_path / "raft", nursery), used_by.StaticLeases(), list[str]()
    assert await ends(hosts, store) == {"br0": ["a", "b", "c"]}

    def counted(view: View, id: str) -> Expanded:
        read.append(id)
        return expand(view, id)

    monkeypatch.setattr(used_by, "expand", counted)
    await put(store, STATUS, "a", with_address("00:16:3e:00:00:0f"))
    await store.transact(lambda draft: draft.delete(INSTANCES, "b"), requestor="test", request="delete")
    assert await ends(hosts, store) == {"br0": ["f", "c"]}
    assert read == ["a"]


async def test_profile_change_updates_all_its_containers(tmp_path: Path, nursery: trio.Nursery) -> None:
    store, hosts = await store_with("ab", tmp_path / "raft", nursery), used_by.StaticLeases()
    assert await ends(hosts, store) == {"br0": ["a", "b"]}
    await put(store, PROFILES, "p", on("br1"))
    assert await ends(hosts, store) == {"br1": ["a", "b"]}


async def test_full_rescan_after_missed_changes(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "RECENT_LIMIT", 1)
    store, hosts = await store_with("ab", tmp_path / "raft", nursery), used_by.StaticLeases()
    assert await ends(hosts, store) == {"br0": ["a", "b"]}
    await store.transact(lambda draft: draft.delete(INSTANCES, "a"), requestor="test", request="delete")
    await put(store, STATUS, "b", with_address("00:16:3e:00:00:0f"))
    assert await ends(hosts, store) == {"br0": ["f"]}


async def test_full_rescan_after_joining_cluster(tmp_path: Path, nursery: trio.Nursery) -> None:
    own, joined = await store_with("ab", tmp_path / "own", nursery), await store_with("cd", tmp_path / "new", nursery)
    hosts = used_by.StaticLeases()
    assert await ends(hosts, own) == {"br0": ["a", "b"]}
    assert await ends(hosts, joined) == {"br0": ["c", "d"]}


async def test_start_rebuilds_leases_only_if_an_address_is_contested(tmp_path: Path, nursery: trio.Nursery) -> None:
    store, hosts = await store_with("ab", tmp_path, nursery), used_by.StaticLeases()

    async def change_status(id: str, hwaddr: str, state: str) -> dict[str, list[StaticLease]]:
        await put(store, STATUS, id, replace(with_address(hwaddr), state=state))
        return await hosts.by_network(store.log)

    leases = await change_status("a", "01", "Stopped")
    assert await change_status("a", "01", "Running") is leases
    await change_status("b", "01", "Stopped")
    for winner, loser in ("ba", "ab"):
        await change_status(loser, "01", "Stopped")
        [listed] = (await change_status(winner, "01", "Running")).values()
        assert [host.name for host in listed] == [winner]
