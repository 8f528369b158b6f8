"""What protecting and unprotecting a group changes, and what is reported as missing."""

from typing import Any

import pytest

from lxdnode.drivers.network.forwards import Port
from lxdnode.node.errors import AlreadyExists, Invalid
from lxdnode.node.instances import groups
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.protection import address, db, prerequisites
from lxdnode.node.records.external_addresses import find_service
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.members import CLUSTER, CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.records.settings import CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import POOLS, Pool
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.container_db import ROOT
from tests.harness.fakes.overlay_db import Database, nic

ADDRESS = "192.0.2.100"
SHOP = {"stack.name": "shop"}


def proxy(listen: str, connect: str = "tcp:0.0.0.0:80", **keys: str) -> dict[str, dict[str, str]]:
    return {"port": {"type": "proxy", "listen": listen, "connect": connect, **keys}}


class Site(Database):
    """A cluster that is fit for failover, except that its pool `other` is not, and that has no backup target."""

    def __init__(self) -> None:
        super().__init__()
        self.set_profile(nic())
        self.transact(self._make_cluster)

    def _make_cluster(self, tx: Tx) -> None:
        tx.put(POOLS, "p1", Pool(name="default", driver="btrfs"))
        tx.put(SETTINGS, HEALING_THRESHOLD, Setting("30"), CLUSTER_EXTRA)
        tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
        for number in (1, 2, 3):
            tx.put(MEMBERS, str(number), Member(number=number, name=f"m{number}", address=f"192.0.2.{number}:8443"))

    def group(self, id: str) -> list[Expanded]:
        return groups.of(self.view, expand(self.view, id))

    def protect(self, id: str, **options: Any) -> None:
        self.transact(lambda tx: db.protect(tx, expand(tx, id), self.group(id), db.ProtectionPut(**options)))

    def unprotect(self, id: str, *, deletes_addresses: bool = False) -> None:
        self.transact(lambda tx: db.unprotect(tx, self.group(id), deletes_addresses=deletes_addresses))

    def keys(self, id: str) -> tuple[str | None, str | None]:
        config = expand(self.view, id).record.config
        return config.get("cluster.failover"), config.get("backups.schedule")

    def targets(self, id: str) -> list[str]:
        return sorted(target for fixed in db.addresses(self.view, self.group(id)) for target in fixed.targets)


@pytest.fixture
def site() -> Site:
    return Site()


def test_stack_is_protected_and_unprotected_as_a_whole(site: Site) -> None:
    site.create("web", config=SHOP, devices=proxy("tcp:0.0.0.0:8080"))
    site.create("api", config=SHOP, devices=proxy("udp:[::]:53", "udp:0.0.0.0:53"))
    site.create("db", config=SHOP)
    site.protect("db", address=ADDRESS, for_stack=True)
    assert {site.keys(id) for id in ("web", "api", "db")} == {("true", "@daily")}
    assert site.targets("db") == ["53/udp to api", "8080/tcp to web"]
    assert [lack.kind for lack in prerequisites.of_backups(site.view, "default", site.group("db"))] == ["target"]
    site.unprotect("web")
    assert {site.keys(id) for id in ("web", "api", "db")} == {(None, "@daily")}
    assert site.targets("db")
    site.unprotect("web", deletes_addresses=True)
    assert find_service(site.view, ADDRESS) is None


@pytest.mark.parametrize(("own", "expected"), [("@hourly", "@hourly"), ("@never", "@daily")])
def test_only_a_missing_schedule_is_replaced(site: Site, own: str, expected: str) -> None:
    site.create("web", config={"backups.schedule": own})
    site.protect("web", skip_backups=True)
    assert site.keys("web") == ("true", own)
    site.protect("web")
    assert site.keys("web") == ("true", expected)


def test_project_that_may_not_schedule_backups_gets_the_rest(site: Site) -> None:
    site.create("web", project="p")
    site.protect("web")
    assert site.keys("web") == ("true", None)
    assert [lack.kind for lack in prerequisites.of_backups(site.view, "p", site.group("web"))] == ["target", "project"]


def test_unprotect_overrides_a_profile(site: Site) -> None:
    site.create("web")
    site.transact(lambda tx: profile_db.replace(tx, "default", "default", "", {"cluster.failover": "true"}, ROOT))
    site.unprotect("web")
    assert site.keys("web") == ("false", None)


def test_all_missing_prerequisites_are_named_at_once(site: Site) -> None:
    site.create("web", devices={"root": ROOT["root"] | {"pool": "other"}, "eth0": {"type": "none"}})
    site.transact(lambda tx: tx.delete(MEMBERS, "3"))
    site.transact(lambda tx: tx.delete(SETTINGS, HEALING_THRESHOLD, CLUSTER_EXTRA))
    with pytest.raises(Invalid) as refusal:
        site.protect("web", address=ADDRESS)
    remedies = ["Add 1 more", "healing_threshold=30", "lxd-node move web --storage default", "eth0 nic network=net"]
    for line, remedy in zip(str(refusal.value).splitlines()[1:], remedies, strict=True):
        assert remedy in line


def test_protected_instance_gets_an_address_while_members_are_missing(site: Site) -> None:
    site.create("web")
    site.protect("web")
    site.transact(lambda tx: tx.delete(MEMBERS, "3"))
    site.protect("web", address=ADDRESS)
    assert site.targets("web") == ["all ports to web"]


@pytest.mark.parametrize(
    ("devices", "ports"),
    [
        (proxy("tcp:0.0.0.0:80,90-92", "tcp:127.0.0.1:80,90-92"), [("80,90-92", "80,90-92")]),
        (proxy("tcp:[::]:8080"), [("8080", "80")]),
        (proxy("tcp:127.0.0.1:8080"), []),
        (proxy("tcp:0.0.0.0:8080", "tcp:198.51.100.7:80"), []),
        (proxy("tcp:0.0.0.0:8080", "unix:/run/app"), []),
        (proxy("tcp:0.0.0.0:8080", proxy_protocol="true"), []),
    ],
)
def test_instance_with_proxies_gets_only_its_published_ports(site: Site, devices: Any, ports: list[Any]) -> None:
    site.create("web", devices=devices)
    forward = address.wanted(ADDRESS, site.group("web"), [])
    assert ([(port.listen_port, port.target_port) for port in forward.ports], forward.config) == (ports, {})


def test_stack_without_published_ports_is_not_exposed(site: Site) -> None:
    site.create("db", config=SHOP)
    with pytest.raises(Invalid, match="shop publishes no port"):
        site.protect("db", address=ADDRESS, for_stack=True)


def test_repeated_protect_adds_ports_but_never_opens_all(site: Site) -> None:
    site.create("web")
    site.protect("web", address=ADDRESS, ports=[Port(protocol="tcp", listen_port="443")])
    site.protect("web", address=ADDRESS)
    assert site.targets("web") == ["443/tcp to web"]
    site.update("web", devices=proxy("tcp:0.0.0.0:8080"))
    site.protect("web", address=ADDRESS)
    assert site.targets("web") == ["443/tcp to web", "8080/tcp to web"]


def test_address_passes_only_to_the_successor_of_a_deleted_instance(site: Site) -> None:
    site.create("web")
    site.create("other")
    site.protect("web", address=ADDRESS)
    with pytest.raises(AlreadyExists, match="is already in use. Choose another address"):
        site.protect("other", address=ADDRESS)
    site.delete("web")
    site.create("new", "web")
    site.protect("new", address=ADDRESS)
    assert site.targets("new") == ["all ports to web"]
