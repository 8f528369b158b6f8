"""A second instance inherits nothing that identifies its original, and a restore leaves the protection as it is."""

from functools import partial
from typing import Any, cast

import msgspec
import pytest

from lxdnode.api.types.instances import InstancesPost
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.instances.config import identity
from lxdnode.node.instances.lifecycle import creation
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import SNAPSHOTS, expand
from lxdnode.node.records.networks import FORWARDS, Forward
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import Pool, Volume
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.container_db import HOST
from tests.harness.fakes.overlay_db import Database, nic

UUID = "volatile.uuid"
MAC = "volatile.eth0.hwaddr"
INACTIVE = "volatile.inactive_aliases"
SERVICE = {"stack.name": "shop", "user.compose.address": "192.0.2.1"}
NAMED = {"dns.aliases": "db", "ipv4.address": "10.0.0.7"}


class _Node:
    member = 1


@pytest.fixture
def db() -> Database:
    database = Database()
    database.create("a", config=SERVICE | {"user.note": "kept"}, devices=nic(NAMED))
    return database


def request(db: Database, name: str, source: dict[str, Any], **fields: Any) -> None:
    """Create an instance as a request to the API does."""
    body = msgspec.convert({"name": name, "source": source, **fields}, InstancesPost)
    wanted, _origin = creation.resolve_request(db.view, cast(Node, _Node()), "default", body)
    db.transact(lambda tx: instance_db.reserve(tx, name, wanted, HOST, ""))
    db.transact(lambda tx: instance_db.mark_created(tx, name))


def assert_is_harmless(db: Database, id: str, original: dict[str, str]) -> None:
    copy = expand(db.view, id)
    assert copy.record.config == {"user.note": "kept"}
    assert copy.record.devices == nic()
    assert copy.local[UUID] != original[UUID]
    assert copy.local[MAC] != original[MAC]
    assert db.port(id).aliases == []


@pytest.mark.parametrize(
    ("given", "is_bridged", "kept"),
    [
        ({"hwaddr": "00:16:3e:00:00:01", "host_name": "veth0", "dns.aliases": "db", "mtu": "1400"}, True, ["mtu"]),
        ({"ipv4.address": "10.0.0.7", "ipv6.address": "none"}, False, ["ipv6.address"]),
        ({"ipv4.address": "10.0.0.7", "ipv4.routes": "10.1.0.0/24"}, True, ["ipv4.address", "ipv4.routes"]),
        ({"ipv4.address": "10.0.0.7", "ipv4.routes": "10.1.0.0/24", "ipv4.gateway": "none"}, False, ["ipv4.gateway"]),
        ({"ipv4.address": "10.0.0.7/24", "ipv4.gateway": "10.0.0.1"}, False, []),
    ],
)
def test_keys_that_the_nic_of_a_copy_keeps(given: dict[str, str], is_bridged: bool, kept: list[str]) -> None:
    _config, devices = identity.remove({}, nic(given), bridged=["eth0"] if is_bridged else [])
    assert devices == nic({key: given[key] for key in kept})


@pytest.mark.parametrize("refresh", [False, True])
@pytest.mark.parametrize("source", [{"type": "copy", "source": "a"}, {"type": "migration", "mode": "pull"}])
def test_copy_inherits_no_identity(db: Database, source: dict[str, Any], refresh: bool) -> None:
    original = expand(db.view, "a")
    sent = original.local if refresh else original.record.config
    if source["type"] == "migration":
        db.delete("a")  # It is on another server, so everything is free here.
    request(db, "b", source | {"refresh": refresh}, config=sent, devices=original.record.devices)
    assert_is_harmless(db, "b", original.local)
    if refresh:  # lxc ends with this update.
        db.update("b", config=original.local, devices=original.record.devices)
        assert_is_harmless(db, "b", original.local)


def test_copy_gets_what_the_client_chooses_for_it(db: Database) -> None:
    chosen = nic({"dns.aliases": "db2", "ipv4.address": "10.0.0.7"})
    request(db, "b", {"type": "copy", "source": "a"}, config={"stack.name": "test"}, devices=chosen)
    assert expand(db.view, "b").record.config["stack.name"] == "test"
    assert expand(db.view, "b").devices["eth0"] == nic({"dns.aliases": "db2"})["eth0"]


def test_refresh_takes_the_schedule_that_the_client_chooses_but_not_that_of_the_source(db: Database) -> None:
    request(db, "b", {"type": "copy", "source": "a"})
    db.update("a", config=SERVICE | {"backups.schedule": "@daily"})
    original = expand(db.view, "a").local
    db.update("b", config=original)
    assert "backups.schedule" not in expand(db.view, "b").config
    db.update("b", config=original | {"backups.schedule": "@weekly"})
    assert expand(db.view, "b").record.config == {"backups.schedule": "@weekly"}


def test_copy_from_another_server_names_what_it_leaves_out(db: Database) -> None:
    fields = {"config": {"stack.name": "other", "user.note": "kept"}, "devices": nic({"dns.aliases": "fresh"})}
    body = msgspec.convert({"name": "b", "source": {"type": "migration", "mode": "pull"}, **fields}, InstancesPost)
    wanted, _origin = creation.resolve_request(db.view, cast(Node, _Node()), "default", body)
    assert creation.left_out(body, wanted) == ["eth0.dns.aliases", "stack.name"]


def test_copy_on_a_bridge_keeps_its_static_address(db: Database) -> None:
    devices = nic({"network": "lxdbr0", "ipv4.address": "10.1.0.7"})
    db.create("bridged", devices=devices)
    request(db, "b", {"type": "copy", "source": "bridged"})
    assert expand(db.view, "b").record.devices == devices


def test_instance_from_another_server_keeps_its_identity_in_a_move(db: Database) -> None:
    original = expand(db.view, "a")
    db.delete("a")
    request(db, "b", {"type": "migration", "mode": "pull"}, config=original.local, devices=original.record.devices)
    assert original.local.items() <= expand(db.view, "b").local.items() | {("volatile.apply_template", "create")}
    assert (db.port("b").aliases, db.port("b").ipv4) == (["db"], "10.0.0.7")


def test_restore_beside_the_renamed_original_is_a_copy(db: Database) -> None:
    original = expand(db.view, "a")
    db.transact(lambda tx: instance_db.rename(tx, "a", "renamed"))
    db.create("b", "a", config=original.local, devices=original.record.devices, is_new=False, is_restored=True)
    assert_is_harmless(db, "b", original.local)


def test_restore_is_not_refused_because_its_static_address_is_taken(db: Database) -> None:
    db.create("b", devices=nic(NAMED), is_new=False, is_restored=True)
    with pytest.raises(AlreadyExists, match="already defined on another NIC, of a"):
        db.transact(lambda tx: ports.require_all(tx, "b"))


def test_snapshot_that_came_with_a_copy_does_not_make_it_the_original(db: Database) -> None:
    db.snapshot("a")
    original = expand(db.view, "a")
    snapshot = db.view.get(SNAPSHOTS, "saved", "a")
    request(db, "b", {"type": "copy", "source": "a"})
    db.transact(lambda tx: tx.put(SNAPSHOTS, "saved", snapshot, "b"))
    db.delete("a")
    db.restore("b")
    assert_is_harmless(db, "b", original.local)


def test_copy_marks_the_aliases_of_its_profiles_as_inactive(db: Database) -> None:
    db.set_profile(nic({"dns.aliases": "web,www"}))
    db.create("web1")
    request(db, "b", {"type": "copy", "source": "web1"})
    assert expand(db.view, "b").local[INACTIVE] == "web,www"
    assert INACTIVE not in expand(db.view, "web1").local


@pytest.mark.parametrize("is_protected", [True, False])
def test_restore_leaves_the_protection_as_it_is(db: Database, is_protected: bool) -> None:
    protection = SERVICE | {"cluster.failover": "true", "cluster.failover.interval": "30", "backups.schedule": "@daily"}
    before, after = ({}, protection) if is_protected else (protection, {})
    db.update("a", config=before | {"user.note": "old"})
    db.snapshot("a")
    db.update("a", config=after | {"user.note": "new"})
    db.restore("a")
    assert expand(db.view, "a").record.config == after | {"user.note": "old"}


@pytest.mark.parametrize(
    ("before", "after", "own"),
    [
        ([], ["safe"], {"cluster.failover": "true", "backups.schedule": "@daily"}),
        (["safe"], [], {"cluster.failover": "false", "backups.schedule": "@never"}),
        (["safe"], ["safe"], {}),
    ],
)
def test_restore_of_other_profiles_leaves_the_protection_as_it_is(
    db: Database, before: list[str], after: list[str], own: dict[str, str]
) -> None:
    profile = Profile(name="safe", config={"cluster.failover": "true", "backups.schedule": "@daily"})
    db.transact(lambda tx: profile_db.create(tx, profile))
    db.update("a", config={}, profiles=["default", *before])
    db.snapshot("a")
    db.update("a", profiles=["default", *after])
    db.restore("a")
    restored = expand(db.view, "a")
    assert (restored.profiles, restored.record.config) == (["default", *before], own)


@pytest.mark.parametrize("has_forward", [True, False])
def test_restore_keeps_the_nic_of_a_fixed_address(db: Database, has_forward: bool) -> None:
    db.create("b")
    db.snapshot("b")
    db.update("b", devices=nic())
    forward = Forward(listen_address="192.0.2.1", config={"target_address": db.port("b").ipv4})
    if has_forward:
        db.transact(lambda tx: tx.put(FORWARDS, forward.key, forward, db.net))
    db.restore("b")
    assert expand(db.view, "b").record.devices == (nic() if has_forward else {})


ROWS = {"type": "disk", "pool": "default", "source": "rows", "path": "/data"}
READ_ONLY = ROWS | {"readonly": "true"}


@pytest.fixture
def with_volume(db: Database) -> Database:
    """The database of `db`, in which `a` and the instance `single` without a stack attach the volume `rows`."""
    for name in ("rows", "own"):
        db.transact(partial(add_volume, name=name))
    db.update("a", devices={"data": ROWS})
    db.create("single", devices={"data": ROWS})
    return db


def add_volume(tx: Tx, name: str) -> None:
    volumes_db.reserve(tx, "p1", Pool(name="default", driver="dir", phase="created"), Volume(name=name, member=1), name)
    volumes_db.mark_created(tx, "p1", name)


@pytest.mark.parametrize(
    ("source", "sent", "expected"),
    [
        ("a", None, READ_ONLY),
        ("a", ROWS, READ_ONLY),
        ("a", ROWS | {"source": "own"}, ROWS | {"source": "own"}),
        ("a", ROWS | {"readonly": "false"}, ROWS | {"readonly": "false"}),
        ("single", ROWS, ROWS),
    ],
)
def test_copy_cannot_write_to_the_volumes_of_a_stack(
    with_volume: Database, source: str, sent: dict[str, str] | None, expected: dict[str, str]
) -> None:
    request(with_volume, "b", {"type": "copy", "source": source}, devices={"data": sent} if sent else {})
    assert expand(with_volume.view, "b").devices["data"] == expected


@pytest.mark.parametrize("disk", [None, READ_ONLY, ROWS, ROWS | {"source": "own"}])
def test_refresh_keeps_the_disks_of_a_copy(with_volume: Database, disk: dict[str, str] | None) -> None:
    original = expand(with_volume.view, "a")
    request(with_volume, "b", {"type": "copy", "source": "a"})
    with_volume.update("b", devices={"data": disk} if disk else {})
    with_volume.update("b", config=original.local, devices=original.record.devices)
    assert expand(with_volume.view, "b").devices["data"] == (disk or READ_ONLY)


def test_snapshot_that_came_with_a_copy_leaves_the_volume_read_only(with_volume: Database) -> None:
    with_volume.snapshot("a")
    snapshot = with_volume.view.get(SNAPSHOTS, "saved", "a")
    request(with_volume, "b", {"type": "copy", "source": "a"})
    with_volume.transact(lambda tx: tx.put(SNAPSHOTS, "saved", snapshot, "b"))
    for name, expected in (("a", ROWS), ("b", READ_ONLY)):
        with_volume.restore(name)
        assert expand(with_volume.view, name).devices["data"] == expected
