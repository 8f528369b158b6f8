"""An in-memory database for tests of the transactions that give NICs their ports, addresses and names."""

from collections.abc import Callable
from typing import Any

from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.networks import db as network_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.projects import admission
from lxdnode.node.projects import db as project_db
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.networks import NETWORKS, NOUN, OVERLAY, Network, Port, ports_of
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.transaction import TRANSACTION_LIMIT, encode
from tests.harness.fakes.container_db import HOST, ROOT, ContainerDatabase

SUBNETS = {"ipv4.address": "10.0.0.1/16", "ipv6.address": "fd00::1/64"}


def nic(keys: dict[str, str] | None = None) -> dict[str, dict[str, str]]:
    return {"eth0": {"type": "nic", "network": "net", **(keys or {})}}


class Database(ContainerDatabase):
    """A database with the overlay `net` and the bridge `lxdbr0`, and the restricted project `p` without networks."""

    def __init__(self) -> None:
        super().__init__()
        self.net = self.add_network("net", SUBNETS)
        self.add_network("lxdbr0", {}, kind="bridge")
        self.transact(lambda tx: project_db.create(tx, "p", "", {"features.networks": "true", "restricted": "true"}))
        self.set_profile({}, "p")

    def transact(self, rule: Callable[[Tx], Any]) -> Any:
        def admitted(tx: Tx) -> None:
            rule(tx)
            admission.check_transaction(tx)
            ports.update_affected(tx)
            assert len(encode(tx.transaction("", "", 1))) < TRANSACTION_LIMIT

        super().transact(admitted)

    def add_network(self, name: str, config: dict[str, str], project: str = "default", kind: str = OVERLAY) -> str:
        self.transact(lambda tx: network_db.begin(tx, Network(name=name, type=kind, config=config, project=project), 1))
        id = self.view.get_by_name(NETWORKS, name, project)[0]
        self.transact(lambda tx: per_member_db.finalize(NOUN, tx, id, []))
        return id

    def configure(self, config: dict[str, str], failure: str = "") -> None:
        self.transact(lambda tx: network_db.replace(tx, self.net, "", SUBNETS | config, 1))
        part = MemberState(state="created", reason=failure, seen=self.view.get_by_name(NETWORKS, "net")[1].version)
        self.transact(lambda tx: per_member_db.report(NOUN, tx, self.net, 1, part))
        self.transact(lambda tx: per_member_db.finalize(NOUN, tx, self.net, [1]))

    def set_profile(self, devices: dict[str, dict[str, str]], project: str = "default") -> None:
        self.transact(lambda tx: profile_db.replace(tx, project, "default", "", {}, ROOT | devices))

    def port(self, id: str) -> Port:
        return ports_of(self.view, id)["eth0"]

    def prepare_creation(self, name: str, on_read: Callable[[], Any] | None = None) -> Tx:
        tx = Tx(self.state, on_read)
        instance_db.reserve(tx, name, instance_db.InstanceSpec(name, devices=nic()), HOST, "")
        admission.check_transaction(tx)
        ports.update_affected(tx)
        return tx

    def snapshot(self, id: str) -> None:
        """Take the snapshot that `restore` restores."""
        self.transact(lambda tx: snapshot_db.reserve(tx, id, "saved", "saved"))
        self.transact(lambda tx: snapshot_db.mark_created(tx, id, "saved"))

    def restore(self, id: str) -> None:
        self.transact(lambda tx: instance_db.restore_snapshot(tx, id, "saved", HOST))

    def delete(self, id: str) -> None:
        self.transact(lambda tx: instance_db.delete_records(tx, id))
