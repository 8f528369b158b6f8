"""Validation and transaction functions for the load balancers of overlays."""

import msgspec

from lxdnode.drivers.config import is_true, without_empty
from lxdnode.drivers.network.external import balancing
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.networks import forwards
from lxdnode.node.records.external_addresses import LOAD_BALANCERS, LoadBalancer
from lxdnode.node.records.networks import NETWORKS, OVERLAY
from lxdnode.node.store.tables import Tx, View


def find(view: View, network: str, address: str) -> LoadBalancer:
    """Return the load balancer of a listen address on the network with the ID `network`, or raise NotFound."""
    if (record := view.get(LOAD_BALANCERS, forwards.canonical(address), network)) is None:
        raise NotFound("Network load balancer not found")
    return record


def create(tx: Tx, network: str, record: LoadBalancer) -> str:
    """Create a load balancer on the network with the ID `network`, and return its canonical listen address."""
    address = forwards.reserve(tx, network, record.listen_address, 0)
    put(tx, network, msgspec.structs.replace(record, listen_address=address))
    return address


def put(tx: Tx, network: str, record: LoadBalancer) -> None:
    """Validate and write a load balancer."""
    if (overlay := tx.get(NETWORKS, network)) is None or overlay.phase != "created":
        raise Invalid("Cannot change the load balancers of a network that is not in the created state")
    if overlay.type != OVERLAY:
        raise Invalid(f'Network driver "{overlay.type}" does not support load balancers. Use an overlay network')
    config = without_empty(record.config)
    is_probed = is_true(config.get("healthcheck"))
    try:
        balancing.KEYS.validate(config)
        balancing.check(record.listen_address, record.ports, record.backends, overlay.config, is_probed=is_probed)
    except ValueError as error:
        raise Invalid(str(error)) from None
    tx.put(LOAD_BALANCERS, record.listen_address, msgspec.structs.replace(record, config=config), network)
