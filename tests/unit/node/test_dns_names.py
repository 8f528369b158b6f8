"""A DNS name has one owner on a network, whichever change asks for the name."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from lxdnode.node.diagnostics.findings import Context
from lxdnode.node.diagnostics.instance_checks import check_instances
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.networks import nic_aliases
from lxdnode.node.projects import db as project_db
from lxdnode.node.records.instances import INSTANCE_ALIASES, expand
from lxdnode.node.records.networks import ALIAS_OWNERS
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import apply
from lxdnode.raft.fsm.transaction import Conflict
from tests.harness.fakes.container_db import HOST
from tests.harness.fakes.overlay_db import Database, nic

SHOP = {"stack.name": "shop"}
Devices = dict[str, dict[str, str]]
Nic = Callable[[str], Devices]


@pytest.fixture
def db() -> Database:
    database = Database()
    database.add_network("br", {"ipv4.address": "10.1.0.1/24"}, kind="bridge")
    return database


@pytest.fixture(params=[{"network": "net"}, {"network": "br"}, {"nictype": "bridged", "parent": "br"}], ids=str)
def on(request: pytest.FixtureRequest) -> Nic:
    """Return a function that returns a NIC with some aliases, on an overlay or on a bridge."""
    return lambda aliases: {"eth0": {"type": "nic", **request.param, "dns.aliases": aliases}}


def published(db: Database, id: str) -> list[str]:
    instance = expand(db.view, id)
    aliases = nic_aliases.active(db.view, instance, "eth0")
    if instance.devices["eth0"].get("network") == "net":
        assert db.port(id).aliases == aliases
    return aliases


def start(db: Database, id: str) -> None:
    db.transact(lambda tx: ports.require_all(tx, id))


async def findings(db: Database) -> list[str]:
    return [finding.message for finding in await check_instances(Context(Path(), db.view, HOST.member))]


@pytest.mark.parametrize("name", ["db", "DB", "store", "Store"])
def test_no_change_takes_the_name_or_alias_of_another_instance(db: Database, on: Nic, name: str) -> None:
    db.create("s", "store", devices=on("db"))
    db.create("web", devices=on(""))
    db.create("plain")
    changes: list[Callable[[], None]] = [
        lambda: db.update("web", devices=on(name)),
        lambda: db.update("web", devices=on(f"{name}.lxd")),
        lambda: db.create("new", devices=on(name)),
        lambda: db.set_profile(on(name)),
    ]
    if name != "store":
        changes.append(lambda: db.create("new", name, devices=on("")))
        changes.append(lambda: db.transact(lambda tx: instance_db.rename(tx, "web", name)))
    for change in changes:
        with pytest.raises(AlreadyExists, match=f'DNS name "{name.lower()}" .* belongs to instance "store"'):
            change()
    assert published(db, "s") == ["db"]


def test_instance_cannot_join_a_network_on_which_its_name_is_taken(db: Database, on: Nic) -> None:
    db.create("store", devices=on("db"))
    db.create("db")
    with pytest.raises(AlreadyExists, match="Give the instance another name"):
        db.update("db", devices=on(""))
    with pytest.raises(AlreadyExists, match="Give the instance another name"):
        db.set_profile(on(""))


def test_name_is_owned_per_network_and_until_it_is_given_up(db: Database) -> None:
    db.create("a", devices=nic({"dns.aliases": "db,a"}))
    db.create("b", devices=nic({"dns.aliases": "db", "network": "br"}))
    db.update("a", devices=nic({"dns.aliases": "old"}))
    db.update("b", devices=nic({"dns.aliases": "db"}))
    assert (published(db, "a"), published(db, "b")) == (["old"], ["db"])
    db.delete("a")
    db.delete("b")
    assert not db.view.raw_records(ALIAS_OWNERS.name, db.net)
    assert not db.view.raw_records(INSTANCE_ALIASES.name, "")


def test_only_a_stack_shares_an_alias(db: Database, on: Nic) -> None:
    db.create("a", config=SHOP, devices=on("web"))
    db.create("b", config=SHOP, devices=on("web"))
    assert published(db, "a") == published(db, "b") == ["web"]
    with pytest.raises(AlreadyExists, match="Only instances of one stack"):
        db.create("c", config={"stack.name": "blog"}, devices=on("web"))
    with pytest.raises(AlreadyExists, match="Remove the alias"):
        db.update("b", config={})
    db.update("b", config={}, devices=on(""))
    db.update("a", config={})
    assert published(db, "a") == ["web"]


def test_error_does_not_name_an_instance_of_another_project(db: Database) -> None:
    db.transact(lambda tx: project_db.create(tx, "blue", "", {"features.profiles": "false"}))
    db.create("secret", devices=nic({"dns.aliases": "blue_web"}))
    with pytest.raises(AlreadyExists, match="belongs to an instance in another project") as error:
        db.create("web", project="blue", devices=nic())
    assert "secret" not in str(error.value)


@pytest.mark.parametrize("second", ["alias", "name"])
@pytest.mark.parametrize("is_reversed", [False, True])
def test_concurrent_requests_for_a_name_conflict(db: Database, second: str, is_reversed: bool) -> None:
    def prepare(name: str, aliases: str) -> Tx:
        tx = Tx(db.state)
        spec = instance_db.InstanceSpec(name, devices=nic({"network": "br", "dns.aliases": aliases}))
        instance_db.reserve(tx, name, spec, HOST, "")
        ports.update_affected(tx)
        return tx

    both = [prepare("a", "db"), prepare("b", "db") if second == "alias" else prepare("db", "")]
    changes = [tx.transaction("", "", 1) for tx in (both[::-1] if is_reversed else both)]
    outcomes = apply(db.state, db.state.index + 1, changes).outcomes
    assert [isinstance(outcome, Conflict) for outcome in outcomes] == [False, True]


async def test_restored_instance_waits_for_a_taken_alias(db: Database, on: Nic) -> None:
    db.create("new", devices=on("db"))
    db.create("old", devices=on("db,pg"), is_new=False, is_restored=True)
    db.update("old", devices=on("db,pg,sql"))
    start(db, "old")
    assert (published(db, "new"), published(db, "old")) == (["db"], ["pg", "sql"])
    assert await findings(db) == [
        'Instance "old": its DNS alias "db" is inactive, because the name belongs to instance "new"'
    ]
    db.delete("new")
    start(db, "old")
    assert published(db, "old") == ["db", "pg", "sql"]
    assert await findings(db) == []


def test_snapshot_does_not_take_back_an_alias_that_has_passed_on_in_the_stack(db: Database, on: Nic) -> None:
    db.create("blue", config=SHOP, devices=on("db"))
    db.snapshot("blue")
    db.update("blue", devices=on(""))
    db.create("green", config=SHOP, devices=on("db"))
    db.restore("blue")
    start(db, "blue")
    assert (published(db, "blue"), published(db, "green")) == ([], ["db"])


async def test_rollback_is_not_refused(db: Database, on: Nic) -> None:
    db.create("a", devices=on(""))
    db.transact(lambda tx: instance_db.rename(tx, "a", "renamed"))
    db.create("b", devices=on("a"))

    def roll_back(tx: Tx) -> None:
        tx.is_mandatory = True
        instance_db.rename(tx, "a", "a")

    db.transact(roll_back)
    assert published(db, "b") == []
    assert len(await findings(db)) == 1


async def test_alias_of_a_profile_never_passes_to_a_copy_by_itself(db: Database, on: Nic) -> None:
    db.set_profile(on("db"))
    db.create("a")
    copy = instance_db.as_copy(replace(instance_db.InstanceSpec("b"), is_new=False))
    db.transact(lambda tx: instance_db.reserve(tx, "b", copy, HOST, ""))
    db.transact(lambda tx: instance_db.mark_created(tx, "b"))
    config = {key: value for key, value in expand(db.view, "b").local.items() if key != "volatile.inactive_aliases"}
    with pytest.raises(AlreadyExists, match='belongs to instance "a"'):
        db.update("b", config=config)
    db.delete("a")
    start(db, "b")
    assert published(db, "b") == []
    assert await findings(db) == ['Instance "b": it is a copy, so the DNS aliases of its profiles are inactive: db']
    db.update("b", config=config)
    assert published(db, "b") == ["db"]


def test_aliases_follow_the_domain_of_their_network(db: Database) -> None:
    db.create("a", devices=nic({"dns.aliases": "db.test"}))
    db.create("b", devices=nic({"dns.aliases": "db"}))
    db.configure({"dns.domain": "test"})
    assert (published(db, "a"), published(db, "b")) == ([], ["db"])
