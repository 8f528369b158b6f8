"""A restore of a stack brings back its load balancers, and never leads a backend to another instance."""

from collections.abc import Collection, Mapping
from functools import partial

import pytest
from msgspec import json
from msgspec.structs import replace

from lxdnode.drivers.network.external.balancing import Backend, BalancedPort
from lxdnode.node.networks import load_balancers
from lxdnode.node.offsite_backups import stack_networks
from lxdnode.node.offsite_backups.manifest import Manifest, SavedNetwork
from lxdnode.node.offsite_backups.stack_networks import NetworkPlan
from lxdnode.node.records.external_addresses import LOAD_BALANCERS, LoadBalancer
from lxdnode.node.records.instances import expand
from tests.harness.fakes.overlay_db import Database, nic

ADDRESS = "192.0.2.101"
HTTP = BalancedPort(protocol="tcp", listen_port="80", target_backend=["a", "b", "c"])
SQL = BalancedPort(protocol="tcp", listen_port="5432", target_backend=["c"])
BACKENDS = [Backend(name, "", f"10.0.0.{number}", "8080") for number, name in enumerate("abc", 2)]
BALANCER = LoadBalancer(ADDRESS, "shop", {"healthcheck": "true"}, BACKENDS, [HTTP, SQL])
STACK = {"web1": "web1", "web2": "web2"}


class Site(Database):
    """The backends `a` and `b` lead to `web1` and `web2` of the stack `shop`, and `c` to the instance `other`."""

    def __init__(self) -> None:
        super().__init__()
        self.set_profile(nic())
        for name in STACK:
            self.create(name, config={"stack.name": "shop"})
        self.create("other")
        self.transact(lambda tx: load_balancers.create(tx, self.net, BALANCER))

    @property
    def balancer(self) -> LoadBalancer | None:
        return self.view.get(LOAD_BALANCERS, ADDRESS, self.net)

    def put(self, record: LoadBalancer) -> None:
        self.transact(lambda tx: load_balancers.put(tx, self.net, record))

    def delete_balancer(self) -> None:
        self.transact(lambda tx: tx.delete(LOAD_BALANCERS, ADDRESS, self.net))

    def back_up(self) -> Manifest:
        manifest = Manifest()
        stack_networks.add_to(manifest, self.view, [expand(self.view, name) for name in STACK])
        return json.decode(json.encode(manifest), type=Manifest)

    def restore_from(
        self,
        manifest: Manifest,
        created: Mapping[str, str],
        yielding: Collection[str] = (),
        networks: Collection[SavedNetwork] = (),
    ) -> list[str]:
        """Restore the whole stack, whose instances must exist already, and return the plan's warnings."""
        planned = NetworkPlan(project="default", yielding=[*yielding])
        planned = replace(planned, created=[*networks]) if created else replace(planned, renumbered=[*networks])
        replaced = {name: name for name in STACK if name not in created}
        planned = stack_networks.with_load_balancers(self.view, planned, manifest, created, replaced)
        for saved in planned.addresses * 2:  # A crash makes the daemon repeat this step.
            self.transact(partial(stack_networks.add_address, planned=planned, saved=saved))
        return planned.misdirected.get(ADDRESS, [])


@pytest.fixture
def site() -> Site:
    return Site()


def with_address(backend: str, address: str) -> LoadBalancer:
    backends = [replace(old, target_address=address) if old.name == backend else old for old in BACKENDS]
    return replace(BALANCER, backends=backends)


@pytest.mark.parametrize("is_in_place", [False, True])
def test_load_balancer_returns_whole_with_the_subnet_of_its_stack(site: Site, is_in_place: bool) -> None:
    site.configure({"stack.name": "shop"})
    manifest = site.back_up()
    site.delete_balancer()
    assert not site.restore_from(manifest, {} if is_in_place else STACK, networks=manifest.networks)
    assert site.balancer == BALANCER


def test_shared_network_gets_only_the_backends_of_the_stack_at_their_new_addresses(site: Site) -> None:
    manifest = site.back_up()
    site.delete_balancer()
    site.update("web1", devices=nic({"ipv4.address": "10.0.0.50"}))
    site.create("stranger", devices=nic({"ipv4.address": "10.0.0.2"}))
    site.restore_from(manifest, STACK)
    backends = with_address("a", "10.0.0.50").backends[:2]
    assert site.balancer == replace(BALANCER, backends=backends, ports=[replace(HTTP, target_backend=["a", "b"])])


def test_removed_backend_returns_only_with_an_instance_that_is_created(site: Site) -> None:
    manifest = site.back_up()
    present = replace(BALANCER, config={}, backends=BACKENDS[2:], ports=[replace(HTTP, target_backend=["c"]), SQL])
    site.put(present)
    site.restore_from(manifest, {"web2": "web2"})
    ports = [replace(HTTP, target_backend=["c", "b"]), SQL]
    assert site.balancer == replace(present, backends=[BACKENDS[2], BACKENDS[1]], ports=ports)


def test_restore_in_place_leaves_a_deleted_load_balancer_deleted(site: Site) -> None:
    manifest = site.back_up()
    site.delete_balancer()
    assert not site.restore_from(manifest, {})
    assert site.balancer is None
    other = site.add_network("other", {"ipv4.address": "10.9.0.1/24"})
    site.transact(lambda tx: load_balancers.create(tx, other, LoadBalancer(ADDRESS)))
    assert site.restore_from(manifest, {})[0] == "The address is no longer the load balancer that led to web1"


@pytest.mark.parametrize(
    ("address", "expected", "warnings"),
    [
        ("10.0.0.99", "10.0.0.2", []),
        ("10.0.0.3", "10.0.0.2", []),
        ("10.0.0.4", "10.0.0.4", ["Backend a still leads to 10.0.0.4, and not to web1 as in the backup"]),
    ],
)
def test_backend_returns_unless_it_leads_outside_the_stack(
    site: Site, address: str, expected: str, warnings: list[str]
) -> None:
    manifest = site.back_up()
    site.put(with_address("a", address))
    assert site.restore_from(manifest, {}, yielding=STACK) == warnings
    assert site.balancer == with_address("a", expected)


def test_backend_that_is_newer_than_the_backup_follows_its_instance(site: Site) -> None:
    planned = NetworkPlan(project="default", yielding=[*STACK])
    planned = stack_networks.with_load_balancers(site.view, planned, Manifest(), {}, STACK)
    site.update("web1", devices=nic({"ipv4.address": "10.0.0.50"}))
    site.update("web2", devices=nic({"ipv4.address": "10.0.0.2"}))
    for saved in planned.addresses * 2:
        site.transact(partial(stack_networks.add_address, planned=planned, saved=saved))
    assert site.balancer is not None
    assert [backend.target_address for backend in site.balancer.backends] == ["10.0.0.50", "10.0.0.2", "10.0.0.4"]
