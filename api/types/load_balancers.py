"""Request and response types of load balancers and fixed addresses."""

import msgspec

from lxdnode.drivers.network.external.balancing import Backend, BalancedPort


class NetworkLoadBalancerPut(msgspec.Struct):
    """The editable fields of a load balancer."""

    description: str | None = None
    config: dict[str, str] = {}
    backends: list[Backend] | None = None
    ports: list[BalancedPort] | None = None


class NetworkLoadBalancersPost(NetworkLoadBalancerPut):
    """Request to create a load balancer."""

    listen_address: str = ""


class NetworkLoadBalancer(NetworkLoadBalancersPost):
    """A load balancer. `location` is the member that holds its address, or ""."""

    description: str = ""
    location: str = ""


class PortHealth(msgspec.Struct):
    """A probed port of a backend. `status` is `online`, `offline`, or `unknown` until the first probe has ended."""

    protocol: str
    port: int
    status: str


class BackendHealth(msgspec.Struct):
    """The health of a load balancer's backend."""

    address: str
    ports: list[PortHealth]


class NetworkLoadBalancerState(msgspec.Struct):
    """The health of a load balancer's backends by name, or null without `healthcheck=true`."""

    backend_health: dict[str, BackendHealth] | None


class AddressPost(msgspec.Struct):
    """Request to move a fixed address.

    Attributes:
        target: The next holder, or "" for any other member.
        force: The holder's host is switched off. This is needed if it does not respond and has no lease.
    """

    target: str = ""
    force: bool = False
