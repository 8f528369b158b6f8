"""An in-memory database with a forward that is bound to two instances."""

from typing import Any

from msgspec.structs import replace

from lxdnode.drivers.network.forwards import Port, Target
from lxdnode.node.instances import db as instance_db
from lxdnode.node.networks import forwards
from lxdnode.node.networks.external.backend_health import vacancy
from lxdnode.node.records.external_addresses import Service, find_service, holding_of
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.networks import Forward
from tests.harness.fakes.overlay_db import Database, nic

ADDRESS = "192.0.2.100"
SQL = Port(protocol="tcp", listen_port="5432", target_instance="db")


class Site(Database):
    """`ADDRESS` leads to `web` (10.0.0.2), except for the port 5432, which leads to `db` (10.0.0.3)."""

    def __init__(self) -> None:
        super().__init__()
        self.set_profile(nic())
        self.create("web")
        self.create("db")
        record = Forward(listen_address=ADDRESS, config={"target_instance": "web"}, ports=[SQL])
        self.transact(lambda tx: forwards.create(tx, self.net, record, self.find))

    def find(self, name: str) -> str:
        return self.view.get_by_name(INSTANCES, name)[0]

    @property
    def service(self) -> Service:
        service = find_service(self.view, ADDRESS)
        assert service is not None
        return service

    @property
    def forward(self) -> Forward:
        assert isinstance(self.service.record, Forward)
        return self.service.record

    @property
    def web(self) -> Target:
        return self.forward.targets["default"]

    @property
    def problem(self) -> str:
        found = vacancy(self.view, self.service)
        return found.message if found else ""

    def put(self, **fields: Any) -> None:
        network = holding_of(self.view, ADDRESS).network
        self.transact(lambda tx: forwards.put(tx, network, replace(self.forward, **fields), self.find))

    def remove(self, id: str) -> dict[str, str]:
        """Delete an instance, and return the keys that its backup would have."""
        config = dict(expand(self.view, id).local)
        self.transact(lambda tx: instance_db.delete_records(tx, id))
        return config
