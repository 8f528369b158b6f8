"""A forward that is bound to an instance follows that instance, and never leads to another."""

from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from lxdnode.drivers.network.external import balancing
from lxdnode.node.errors import Invalid
from lxdnode.node.failover import bound_addresses
from lxdnode.node.instances import db as instance_db
from lxdnode.node.members.members import Members
from lxdnode.node.networks import forwards
from lxdnode.node.networks.external import db as external_db
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.offsite_backups import stack_networks
from lxdnode.node.offsite_backups.manifest import Manifest, SavedForward
from lxdnode.node.offsite_backups.restore_plan import Plan
from lxdnode.node.offsite_backups.stack_networks import NetworkPlan
from lxdnode.node.records.external_addresses import HOLDINGS, REACH, Reach, fixed_addresses, holding_of
from lxdnode.node.records.instances import STATUS, expand
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.networks import Forward
from lxdnode.node.store.tables import REFS, Tx
from tests.harness.fakes.forward_db import ADDRESS, SQL, Site
from tests.harness.fakes.overlay_db import nic


@pytest.fixture
def site() -> Site:
    return Site()


def test_targets_follow_the_name_the_address_and_the_subnet(site: Site) -> None:
    assert site.forward.targets == {"default": ("10.0.0.2", "web"), "5432/tcp": ("10.0.0.3", "db")}
    site.transact(lambda tx: instance_db.rename(tx, "db", "sql"))
    site.configure({"ipv4.address": "10.1.0.1/24"})
    site.update("web", devices=nic({"ipv4.address": "10.1.0.50"}))
    assert site.forward.targets == {"default": ("10.1.0.50", "web"), "5432/tcp": (site.port("db").ipv4, "sql")}
    (web,), (sql,) = fixed_addresses(site.view, "web"), fixed_addresses(site.view, "db")
    assert (web.is_default, web.ports, web.target_address) == (True, [], "10.1.0.50")
    assert (sql.is_default, sql.ports) == (False, site.forward.ports)
    assert not site.problem


def test_forward_moves_to_another_overlay_with_its_last_target(site: Site) -> None:
    site.add_network("other", {"ipv4.address": "10.9.0.1/24", "ipv6.address": "none"})
    site.update("web", devices=nic({"network": "other"}))
    assert (site.service.network.name, site.web) == ("net", ("", "web"))
    assert site.problem == 'leads to web, which has no IPv4 address on "net"'
    site.set_profile(nic({"network": "other"}))
    assert (site.service.network.name, site.service.target_addresses) == ("other", {"10.9.0.2", "10.9.0.3"})
    assert not site.problem


def test_namesake_with_the_same_address_is_bound_only_on_request(site: Site) -> None:
    site.remove("web")
    site.create("new", "web", devices=nic({"ipv4.address": "10.0.0.2"}))
    site.put(description="written back")
    assert site.web == ("", "web (missing)")
    assert "web, which has been deleted" in site.problem
    site.put(config={"target_instance": "web"})
    assert site.web == ("10.0.0.2", "web")


@pytest.mark.parametrize("id", ["web", "restored"])
def test_restored_instance_gets_its_address_back(site: Site, id: str) -> None:
    config = site.remove("web")
    site.create("test", config=config, is_temporary=True)
    site.remove("test")
    site.create("foreign", config=config, project="p")
    assert site.web == ("", "web (missing)")
    site.create(id, "web", config=config)
    assert site.web == (site.port(id).ipv4, "web")
    site.create("second", config=config)
    assert site.web.instance == "web"


def test_address_stays_in_its_project(site: Site) -> None:
    site.add_network("net", {"ipv4.address": "10.9.0.1/24", "ipv6.address": "none"}, "p")
    site.set_profile(nic(), "p")
    site.put(ports=[])
    site.transact(lambda tx: instance_db.rename(tx, "web", "secret", "p"))
    assert (site.service.network.project, site.web) == ("default", ("", "web (missing)"))
    site.transact(lambda tx: instance_db.rename(tx, "web", "back", "default"))
    assert site.web == (site.port("web").ipv4, "back")


def test_further_port_looks_its_instance_up_again(site: Site) -> None:
    """The client's project may have another instance with the name of one that is bound already."""
    network = holding_of(site.view, ADDRESS).network
    record = replace(site.forward, ports=[*site.forward.ports, replace(SQL, listen_port="443")])
    site.transact(lambda tx: forwards.put(tx, network, record, lambda _name: "web"))
    assert [site.forward.bindings[key].instance for key in ("5432/tcp", "443/tcp")] == ["db", "web"]


def test_ports_of_a_missing_instance_do_not_reach_the_default_target(site: Site) -> None:
    site.remove("db")
    rules = [rule for rule in balancing.ruleset(site.service.distribution()) if rule.startswith("ip daddr")]
    assert [rule.split()[-1] for rule in rules] == ["return", "10.0.0.2"]


@pytest.mark.parametrize(
    ("instance", "address", "expected"),
    [
        (UNSET, "10.0.0.3", ("10.0.0.3", "db")),  # What lxc writes back.
        (UNSET, "10.0.0.9", ("10.0.0.9", "")),
        ("", "10.0.0.3", ("10.0.0.3", "")),
        ("db", "", ("10.0.0.3", "db")),
        ("web", "10.0.0.3", ("10.0.0.2", "web")),
    ],
)
def test_edit_of_a_bound_port(site: Site, instance: Any, address: str, expected: tuple[str, str]) -> None:
    site.put(ports=[replace(SQL, target_instance=instance, target_address=address)])
    assert site.forward.targets["5432/tcp"] == expected
    assert bool(fixed_addresses(site.view, "db")) == (expected[1] == "db")


def test_target_that_cannot_take_effect_is_refused(site: Site) -> None:
    with pytest.raises(Invalid, match="Unset target_instance first"):
        site.put(config=site.forward.config | {"target_address": "10.0.0.9"})
    site.create("alone", devices={"eth0": {"type": "none"}})
    with pytest.raises(Invalid, match='no IPv4 address on the network "net"'):
        site.put(config={"target_instance": "alone"})


def test_plain_target_without_an_instance_is_reported(site: Site) -> None:
    site.put(config={"target_address": "10.0.0.2"})
    site.update("web", devices=nic({"ipv4.address": "10.0.0.50"}))
    assert site.problem == 'leads to 10.0.0.2, which no NIC on "net" has'


def test_deleted_forward_leaves_no_index_entries(site: Site) -> None:
    site.remove("web")
    site.transact(forwards.delete_external)
    assert [group for group in site.state.groups(REFS.name) if group.startswith("bound:")] == []


@pytest.mark.parametrize(
    ("holder", "is_in_stack", "is_created", "target", "warning"),
    [
        ("front", True, True, "db", ""),
        ("front", True, False, "db", ""),
        ("web", True, False, "db", ""),
        ("db", True, False, "db", ""),
        ("front", False, True, "front", "Port 5432/tcp still leads to front, and not to db as in the backup"),
    ],
)
def test_restored_stack_gets_a_port_back_only_from_its_own_instances(
    site: Site, holder: str, is_in_stack: bool, is_created: bool, target: str, warning: str
) -> None:
    saved = SavedForward("net", Forward(listen_address=ADDRESS, ports=[SQL]))
    site.create("front")
    site.put(ports=[replace(SQL, target_instance=holder)])
    newcomers = ["front"] if is_in_stack else []
    planned = stack_networks.with_ports_of_stack(
        site.view,
        NetworkPlan(project="default", forwards=[saved] if is_created else []),
        Manifest(forwards=[saved]),
        {"db": "db", "web": "web"},
        ["db", "web", *newcomers],
        newcomers,
    )
    for forward in planned.forwards:
        site.transact(partial(stack_networks.add_forward, planned=planned, saved=forward))
    assert site.forward.targets == {"default": ("10.0.0.2", "web"), "5432/tcp": (site.port(target).ipv4, target)}
    assert planned.misdirected == ({ADDRESS: [warning]} if warning else {})


def test_restore_of_a_stack_names_the_ports_of_instances_that_it_stops(site: Site) -> None:
    planned = stack_networks.with_ports_of_stack(site.view, NetworkPlan(), Manifest(), {}, ["web", "db"], ["db"])
    assert planned.misdirected == {ADDRESS: ["Port 5432/tcp still leads to db, which is left stopped"]}


def test_restore_of_a_stack_warns_of_an_address_that_has_passed_to_another_network(site: Site) -> None:
    manifest = Manifest(forwards=[SavedForward("former", Forward(listen_address=ADDRESS, ports=[SQL]))])
    planned = stack_networks.with_ports_of_stack(site.view, NetworkPlan(), manifest, {"db": "db"}, ["db"], [])
    warning = "Port 5432/tcp still leads to another network, and not to db as in the backup"
    [change] = Plan([], networks=planned).changes("", keeps_snapshot=False)
    assert (change.action, change.name, change.warnings) == ("skip", ADDRESS, [warning])


def add_members(tx: Tx) -> None:
    """Add three members, of which the third holds `ADDRESS`. None of the others reaches the first, which has `web`."""
    for number in (1, 2, 3):
        member = Member(number=number, name=f"m{number}", phase="member")
        reach = Reach(interface="eth0", gateway="answers", unreachable=(1,))
        tx.put(MEMBERS, str(number), member)
        tx.put(REACH, str(number), reach, ADDRESS)
    tx.put(HOLDINGS, ADDRESS, replace(holding_of(tx, ADDRESS), member=3, applied=1))


def members_of(site: Site, reachable: set[int]) -> Members:
    """Make the site a cluster in which only `web` runs, and return its members."""
    site.transact(add_members)
    running = replace(expand(site.view, "web").status, volatile={"volatile.last_state.power": "RUNNING"})
    site.transact(lambda tx: tx.put(STATUS, "web", running))
    fake = SimpleNamespace(reachable=lambda: reachable, stopping=set, without_lease=set, has_quorum=lambda: True)
    return cast(Members, fake)


def test_address_names_its_stopped_targets(site: Site) -> None:
    members = members_of(site, {2, 3})
    assert Candidates(site.view, members).status(site.service).message.endswith("; it leads to db, which is stopped")


@pytest.mark.parametrize(
    ("reachable", "obstacle", "follows"),
    [({2, 3}, "", True), ({2, 3}, "failover is off", False), (set(), "", False)],
)
def test_address_whose_backend_has_failed_would_still_follow(
    site: Site, monkeypatch: pytest.MonkeyPatch, reachable: set[int], obstacle: str, follows: bool
) -> None:
    monkeypatch.setattr(external_db, "why_not_automatic", lambda _view: obstacle)
    members = members_of(site, reachable)
    assert Candidates(site.view, members).status(site.service).status == "Down"
    assert bool(bound_addresses.describe(site.view, expand(site.view, "web"), members)) != follows
