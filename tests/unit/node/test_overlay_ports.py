"""The ports of overlays follow every change of a NIC, and projects have their own networks."""

from collections.abc import Callable
from itertools import combinations, count

import pytest
from msgspec.structs import replace

from lxdnode.drivers.network.acl import Rule
from lxdnode.drivers.network.overlay import spec
from lxdnode.drivers.network.overlay.layout import GATEWAY_HWADDR
from lxdnode.drivers.network.overlay.rules import chains
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.networks import acls, used_by
from lxdnode.node.networks import db as network_db
from lxdnode.node.projects import addresses
from lxdnode.node.projects import db as project_db
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.networks import NETWORKS, NOUN, PORT_BACKLOG, PORTS, Acl, ports_of
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import apply
from lxdnode.raft.fsm.transaction import Conflict
from tests.harness.fakes.container_db import HOST, ContainerDatabase
from tests.harness.fakes.overlay_db import SUBNETS, Database, nic

MAC = "volatile.eth0.hwaddr"


@pytest.fixture
def db() -> Database:
    return Database()


def test_port_follows_its_instance_until_deletion(db: Database) -> None:
    db.create("a", devices=nic({"hwaddr": "00:16:3E:00:00:01"}))
    port = db.port("a")
    assert (port.hwaddr, port.ipv4, port.ipv6) == ("00:16:3e:00:00:01", "10.0.0.2", "fd00::216:3eff:fe00:1")
    db.transact(lambda tx: instance_db.rename(tx, "a", "b"))
    db.transact(lambda tx: tx.put(INSTANCES, "a", replace(expand(tx, "a").record, member=2)))
    assert db.port("a") == replace(port, name="b", member=2)
    ports.require_all(tx := Tx(db.state), "a")
    assert tx.is_empty, "a start needs no quorum"
    with pytest.raises(Invalid, match="in use"):
        db.transact(lambda tx: network_db.remove(tx, "net"))
    db.transact(lambda tx: instance_db.delete_records(tx, "a"))
    db.transact(lambda tx: network_db.remove(tx, "net"))
    assert db.remaining_records() == []
    assert [table for table in db.state.tables if table.startswith("network_port") and db.state.groups(table)] == []


def test_addresses_rotate_until_the_range_is_full(db: Database) -> None:
    db.configure({"ipv4.dhcp.ranges": "10.0.0.9-10.0.0.9,10.0.0.0-10.0.0.3"})
    db.create("gone", devices=nic())
    db.transact(lambda tx: instance_db.delete_records(tx, "gone"))
    for name in "abc":
        db.create(name, devices=nic())
    assert [db.port(name).ipv4 for name in "abc"] == ["10.0.0.3", "10.0.0.9", "10.0.0.2"]
    with pytest.raises(Invalid, match="no free IPv4 address"):
        db.create("d", devices=nic())


def test_concurrent_allocations_conflict(db: Database) -> None:
    changes = [db.prepare_creation(name).transaction("", "", 1) for name in "ab"]
    assert isinstance(apply(db.state, db.state.index + 1, changes).outcomes[1], Conflict)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"ipv4.address": "10.0.0.2"}, "already defined on another NIC, of a"),
        ({"ipv6.address": "FD00:0::5"}, "already defined on another NIC, of a"),
        ({"hwaddr": "02:00:00:00:00:AA"}, "already defined on another NIC, of a"),
        ({"hwaddr": GATEWAY_HWADDR}, "is reserved"),
        ({"ipv4.address": "10.0.0.1"}, "assigned to parent"),
        ({"ipv4.address": "10.0.255.255"}, "not a host address"),
        ({"ipv4.address": "10.1.0.2"}, "not within"),
        ({"security.acls": "missing"}, "does not exist"),
    ],
)
def test_unusable_nic_is_refused(db: Database, keys: dict[str, str], message: str) -> None:
    db.create("a", devices=nic({"hwaddr": "02:00:00:00:00:aa", "ipv6.address": "fd00::5"}))
    db.create("b")
    changes: list[Callable[[], None]] = [
        lambda: db.create("c", devices=nic(keys)),
        lambda: db.update("b", devices=nic(keys)),
        lambda: db.set_profile(nic(keys)),
    ]
    for change in changes:
        with pytest.raises((Invalid, AlreadyExists), match=message):
            change()


def test_copy_cannot_start_with_the_static_address_of_its_original(db: Database) -> None:
    db.create("a", devices=nic({"ipv4.address": "10.0.0.7"}))
    db.create("b", devices=nic({"ipv4.address": "10.0.0.7"}), trigger="copy")
    db.update("b", description="other changes pass")
    with pytest.raises(AlreadyExists, match="of a"):
        db.transact(lambda tx: ports.require_all(tx, "b"))
    db.transact(lambda tx: instance_db.delete_records(tx, "a"))
    db.transact(lambda tx: ports.require_all(tx, "b"))
    assert db.port("b").ipv4 == "10.0.0.7"


def test_imported_and_refreshed_copy_has_its_own_mac(db: Database) -> None:
    db.create("a", devices=nic())
    original = expand(db.view, "a").local
    db.create("b", devices=nic(), config=original, is_new=False)
    port = db.port("b")
    db.update("b", config=original)
    assert db.port("b") == port
    assert expand(db.view, "b").local[MAC] == port.hwaddr != original[MAC]
    db.create("c", devices=nic())
    with pytest.raises(AlreadyExists, match="MAC address"):
        db.update("c", config={MAC: original[MAC]})


@pytest.mark.parametrize("devices", [{}, nic({"ipv4.address": "10.0.0.9"})])
def test_rollback_restores_addresses(db: Database, devices: dict[str, dict[str, str]]) -> None:
    db.create("a", devices=nic())
    port = db.port("a")
    old = expand(db.view, "a")
    db.update("a", devices=devices)
    db.transact(lambda tx: instance_db.roll_back_update(tx, old, expand(db.view, "a"), HOST))
    assert db.port("a") == port


def test_subnet_change_renumbers_only_what_it_must(db: Database) -> None:
    db.configure({"ipv4.dhcp.ranges": "10.0.0.50-10.0.0.60"})
    for name in "ab":
        db.create(name, devices=nic())
    port = db.port("b")
    db.configure({"ipv4.address": "10.0.0.1/24"})
    db.configure({"ipv4.address": "10.9.0.1/24"}, failure="a member fails")
    assert db.port("b") == port
    with pytest.raises(Invalid, match="no free IPv4"):
        db.configure({"ipv4.address": "10.9.0.1/30"})
    db.configure({"ipv4.address": "10.8.0.1/24", "ipv6.address": "none"})
    assert db.port("b").addresses == ["10.8.0.3"]
    db.update("a", devices=nic({"ipv4.address": "10.8.0.9"}))
    with pytest.raises(Invalid, match=r'instance "a".*not within'):
        db.configure({})


def test_large_profile_change_is_completed_and_does_not_slow_allocation(db: Database) -> None:
    def reads() -> int:
        db.prepare_creation("new")  # The indexes in memory catch up.
        counter = count()
        db.prepare_creation("new", lambda: next(counter))
        return next(counter)

    for number in range(300):
        db.create(f"c{number}")
    few = reads()
    db.configure({"ipv4.address": "10.0.0.1/24"})
    with pytest.raises(Invalid, match="no free IPv4"):
        db.set_profile(nic())
    db.configure({})
    db.set_profile(nic())
    while db.view.raw_records(PORT_BACKLOG.name, ""):
        db.transact(ports.continue_backlog)
    assert len({port.ipv4 for _key, port in db.view.all(PORTS, db.net)}) == 300
    assert reads() < 1.2 * few < 300


def test_profile_may_name_an_overlay_in_advance(db: Database) -> None:
    db.set_profile(nic({"network": "later"}))
    db.create("a")
    assert db.add_network("later", SUBNETS) == db.port("a").network


def test_projects_share_neither_names_nor_addresses(db: Database) -> None:
    own = db.add_network("net", SUBNETS, "p")
    devices = nic({"ipv4.address": "10.0.0.7", "hwaddr": "02:00:00:00:00:aa"})
    db.create("a", devices=devices)
    db.create("b", devices=devices, project="p")
    db.create("c", devices=nic())
    db.transact(lambda tx: instance_db.rename(tx, "c", "c", "p"))
    assert [db.port(name).network for name in "abc"] == [db.net, own, own]
    assert sorted(network.number for _id, network in db.view.all(NETWORKS)) == [0, 1, 2]
    assert addresses.destination_filter(db.view) == addresses.destination_filter(ContainerDatabase().view)


def test_overlay_named_like_a_bridge_gives_no_access_to_it(db: Database) -> None:
    with pytest.raises(Forbidden, match="Only managed"):
        db.create("a", devices=nic({"network": "lxdbr0"}), project="p")
    own = db.add_network("lxdbr0", SUBNETS, "p")
    with pytest.raises(Forbidden, match="Only managed"):
        db.create("a", devices={"eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}}, project="p")
    db.set_profile(nic({"network": "lxdbr0"}), "p")
    db.create("a", project="p")
    assert used_by.instances(db.view, "lxdbr0") == []
    db.transact(lambda tx: per_member_db.mark_deleting(NOUN, tx, own))  # As when its creation is rolled back.
    assert ports_of(db.view, "a") == {}
    assert "lxdbr0" not in [one.parent for one in used_by.nics(db.view)]
    db.transact(lambda tx: network_db.remove(tx, "lxdbr0"))


def test_restricted_project_has_default_bounds(db: Database) -> None:
    for number in range(10):
        db.add_network(f"n{number}", SUBNETS, "p")
    with pytest.raises(Forbidden, match="maximum number of networks"):
        db.add_network("more", SUBNETS, "p")
    rules = [Rule("allow", protocol="tcp", destination_port=str(port), state="enabled") for port in range(1, 258)]
    with pytest.raises(Forbidden, match="too large"):
        db.transact(lambda tx: acls.create(tx, Acl(name="big", project="p", ingress=rules)))


def test_acls_of_a_restricted_project_are_bounded_together(db: Database) -> None:
    rules = [Rule("allow", "::1,::3", f"::1,1::{number}", state="enabled") for number in range(256)]
    db.transact(lambda tx: acls.create(tx, Acl(name="first", project="p", ingress=rules)))
    second = Acl(name="second", project="p", egress=rules[:1])
    with pytest.raises(Forbidden, match="512 comma-separated lists"):
        db.transact(lambda tx: acls.create(tx, second))
    db.transact(lambda tx: acls.replace(tx, Acl(name="first", project="p", ingress=rules[1:])))
    db.transact(lambda tx: acls.create(tx, second))


def test_combinations_of_acls_do_not_multiply_their_rules() -> None:
    lists = [(Rule(action, "192.0.2.0/24"),) for action in ("allow", "reject", "drop")]
    active = {
        spec.Port(f"02:00:00:00:00:0{number}", 1, "a", f"10.0.1.{number}", ""): spec.Policy(pair, (), ())
        for number, pair in enumerate(combinations(lists, 2))
    }
    built = chains(spec.Spec(1, 2, SUBNETS, spec.Mesh(1, {})), spec.OffLimits(), active)
    assert str(built).count("192.0.2.0/24") == len(lists)
    orders = {
        tuple(built["inet", jump.split()[1]][0].split()[-1] for jump in rules[:-1])
        for (_family, name), rules in built.items()
        if name.startswith("ingress_")
    }
    assert orders == {("reject", "accept"), ("drop", "accept"), ("drop", "reject")}


def test_restricted_project_cannot_weaken_the_acls_of_a_shared_network(db: Database) -> None:
    db.transact(lambda tx: project_db.create(tx, "q", "", {"restricted": "true"}))
    with pytest.raises(Forbidden, match="shared network"):
        db.set_profile(nic({"security.acls.default.egress.action": "allow"}), "q")


@pytest.mark.parametrize("saved", ["10.0.0.2", "10.0.0.1", "10.9.0.7", "fd00::7%a b", "nonsense"])
def test_backup_gets_another_address_if_its_own_is_unusable(db: Database, saved: str) -> None:
    db.create("a", devices=nic())
    db.create("b", devices=nic(), overlay_addresses={"eth0": [saved], "gone": ["10.0.0.9"]})
    assert db.port("b").ipv4 == "10.0.0.3"


@pytest.mark.parametrize(("keys", "holder"), [({}, "restored"), ({"ipv4.address": "10.0.0.2"}, "newer")])
def test_restored_instance_gets_its_address_back_unless_that_is_static(
    db: Database, keys: dict[str, str], holder: str
) -> None:
    db.create("newer", devices=nic(keys))
    db.create("restored", devices=nic())
    db.transact(lambda tx: ports.give_back(tx, {"restored": {"eth0": ["10.0.0.2"]}}, ["newer"]))
    assert db.port(holder).ipv4 == "10.0.0.2"
    assert db.port("newer").ipv4 != db.port("restored").ipv4
