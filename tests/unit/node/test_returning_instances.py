"""A deleted instance gets its identity back, whatever others have done meanwhile, and takes nothing that is theirs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any
from unittest.mock import patch

import pytest

from lxdnode.drivers.cpu_work import Origin, origin
from lxdnode.node import daemon
from lxdnode.node.auth import attachments, trust
from lxdnode.node.auth.grants import Entitlement, Grants
from lxdnode.node.errors import Forbidden
from lxdnode.node.exports.format import BackupInstance
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import dns_names
from lxdnode.node.offsite_backups.manifest import Manifest, SavedInstance
from lxdnode.node.offsite_backups.restore_plan import Planner, RestoreOptions
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import SNAPSHOTS, expand
from lxdnode.node.records.projects import project_id
from lxdnode.node.records.trash import CONTENTS, Contents, TrashedObject
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.container_db import HOST
from tests.harness.fakes.forward_db import Site
from tests.harness.fakes.overlay_db import nic

UUID = "volatile.uuid"
MAC = "volatile.eth0.hwaddr"
SHOP = {"stack.name": "shop"}
SQL = nic({"dns.aliases": "sql"})
IMPORTED: dict[str, Any] = {"is_new": False, "is_restored": True}
RETURNING: dict[str, Any] = IMPORTED | {"is_returning": True}
CREATE, EDIT, NETWORKS = Entitlement.CREATE, Entitlement.EDIT, Entitlement.EDIT_NETWORKS


@pytest.fixture
def site() -> Site:
    site = Site()
    site.transact(lambda tx: project_db.create(tx, "staging", "", {"features.profiles": "false"}))
    return site


@contextmanager
def restricted(*entitlements: Entitlement) -> Iterator[None]:
    """Act as a restricted client that has some entitlements in the project `default`."""
    token = origin.set(Origin("certificate:dev", account="dev"))
    try:
        with patch.object(trust, "grants", return_value=Grants(in_projects={"default": frozenset(entitlements)})):
            yield
    finally:
        origin.reset(token)


def assert_web_returns(site: Site, config: dict[str, str]) -> None:
    site.create("back", "web", config=config, **RETURNING)
    assert {key: expand(site.view, "back").local[key] for key in (UUID, MAC)} == {UUID: config[UUID], MAC: config[MAC]}
    assert site.web == (site.port("back").ipv4, "web")


def test_restricted_client_cannot_choose_a_uuid(site: Site) -> None:
    config = site.remove("web")
    with restricted(CREATE, EDIT, NETWORKS):
        with pytest.raises(Forbidden, match="volatile.uuid"):
            site.create("evil", config={UUID: config[UUID]})
        with pytest.raises(Forbidden, match="volatile.uuid"):
            site.update("db", config={UUID: config[UUID]})
        site.update("db", description="The present UUID can be written back")
    with restricted(CREATE):
        assert_web_returns(site, config)


@pytest.mark.parametrize("entitlements", [(CREATE,), (CREATE, EDIT), (CREATE, NETWORKS)])
def test_import_takes_no_address_that_its_client_could_not_bind(site: Site, entitlements: list[Entitlement]) -> None:
    config = site.remove("web")
    with restricted(*entitlements):
        site.create("evil", config={UUID: config[UUID]}, **IMPORTED)
    assert_web_returns(site, config)


def test_import_by_an_operator_gets_the_address_back(site: Site) -> None:
    config = site.remove("web")
    with restricted(CREATE, EDIT, NETWORKS):
        site.create("imported", config=config, **IMPORTED)
    assert site.web.instance == "imported"


def test_import_into_another_project_takes_nothing_from_the_original(site: Site) -> None:
    config = site.remove("web")
    site.create("look", config=config, project="staging", devices={"eth0": {"type": "none"}}, **IMPORTED)
    assert_web_returns(site, config)
    site.transact(lambda tx: instance_db.rename(tx, "look", "look", "default"))
    assert expand(site.view, "look").local[UUID] != config[UUID]


def test_move_from_another_project_brings_no_chosen_uuid(site: Site) -> None:
    config = site.remove("web")
    site.create("evil", config={UUID: config[UUID]}, project="staging", **IMPORTED)
    with restricted(CREATE):
        site.transact(lambda tx: instance_db.rename(tx, "evil", "evil", "default"))
    assert_web_returns(site, config)


def test_editor_of_one_instance_cannot_create_a_stack(site: Site) -> None:
    def create_stack(tx: Tx) -> None:
        instance_db.update(tx, "db", HOST, config=SHOP, devices={}, profiles=["default"])
        attachments.check_transaction(tx)

    with restricted(), pytest.raises(Forbidden, match='creating the stack "shop" needs'):
        site.transact(create_stack)
    with restricted(CREATE):
        site.transact(create_stack)


def to_trash(site: Site, id: str) -> dict[str, Any]:
    """Delete an instance with the alias `sql`, and return the fields with which the trash would restore it."""
    sharers = dns_names.sharers(site.view, id)
    return RETURNING | {"config": site.remove(id), "devices": SQL, "alias_sharers": sharers}


def test_restored_instance_does_not_share_its_alias_with_a_newcomer(site: Site) -> None:
    site.create("old", config=SHOP, devices=SQL)
    saved = to_trash(site, "old")
    site.create("new", config=SHOP, devices=SQL)
    site.create("old", **saved)
    assert (site.port("old").aliases, site.port("new").aliases) == ([], ["sql"])


@pytest.mark.parametrize("order", ["abc", "cba", "acb"])
def test_replicas_share_their_alias_again_in_any_order(site: Site, order: str) -> None:
    for id in "abc":
        site.create(id, config=SHOP, devices=SQL)
    saved = {id: to_trash(site, id) for id in "abc"}
    for id in order:
        site.create(id, **saved[id])
        assert site.port(id).aliases == ["sql"]


def test_stack_is_restored_into_an_instance_that_was_renamed_after_an_earlier_restore(site: Site) -> None:
    site.create("first", "pg", config=SHOP)
    config = site.remove("first")
    own = BackupInstance(name="pg", config=config, profiles=["default"])
    manifest = Manifest(SavedInstance(own, "container", "default", {}, "", config, {}, [], id="first"))
    site.create("second", "pg2", config=config, **RETURNING)
    options = RestoreOptions("default", "pg", stack="shop", replace=True, keep_addresses=True)
    plan = Planner(site.view, HOST.member, manifest, options).plan()
    assert [(planned.id, planned.spec.name) for planned in plan.instances] == [("second", "pg2")]
    assert not plan.newcomers


def test_trash_entry_has_all_of_its_snapshots_at_each_step_to_a_new_id(site: Site) -> None:
    site.snapshot("db")
    snapshot = site.view.get(SNAPSHOTS, "saved", "db")
    assert snapshot is not None

    def insert(tx: Tx) -> None:
        project = project_id(tx, "default") or ""
        trash.insert(
            tx, "old", TrashedObject("instance", "pg", project, "p1", 1, "trash-1", 0, "", inf, in_transit=False)
        )
        tx.put(CONTENTS, "old", Contents())
        for key in "abc":
            tx.put(SNAPSHOTS, key, snapshot, "old")

    def admitted(step: Callable[[Tx], None], tx: Tx) -> None:
        step(tx)
        daemon._admit(tx)

    site.transact(insert)
    for step in trash.change_id("default", "old", "new", [{key: snapshot} for key in "abc"]):
        site.transact(partial(admitted, step))
        ((id, _entry),) = trash.restorable(site.view, "default")
        assert sorted(site.view.raw_records(SNAPSHOTS.name, id)) == ["a", "b", "c"]
    assert (id, list(site.view.raw_records(SNAPSHOTS.name, "old"))) == ("new", [])
