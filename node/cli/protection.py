"""What failover and a fixed address need, for `protect`, `launch --protect` and `compose up`.

A problem is a phrase that ends with its remedy. The daemon has the last word: it also knows what ties an instance to
its host.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote, urlencode

from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.storage_drivers import Drivers

FAILOVER = "cluster.failover"
THRESHOLD = "30"
"""The recommended `cluster.healing_threshold`, in seconds."""
_MIN_MEMBERS = 3


def cluster_problems(client: Client) -> list[str]:
    """Return what the server's cluster lacks for failover."""
    server = client.request("GET", "/1.0")
    is_clustered = server["environment"]["server_clustered"]
    members = len(client.request("GET", "/1.0/cluster/members")) if is_clustered else 0
    return missing_in_cluster(server["config"], members)


def missing_in_cluster(config: Mapping[str, Any], members: int) -> list[str]:
    """Return what a cluster lacks for failover.

    Args:
        config: The server's keys.
        members: The number of members, or 0 for a standalone server.
    """
    problems = []
    if not members:
        address = "" if config.get("core.https_address") else "lxc config set core.https_address=ADDRESS && "
        problems.append(f"this server is not in a cluster. Run: {address}lxc cluster enable NAME")
    if members < _MIN_MEMBERS:
        problems.append(
            f"failover needs three members, of which one can be a witness. Add {_MIN_MEMBERS - max(members, 1)} more, "
            "each with: lxc cluster add NAME, and on the new server: lxd-node cluster join TOKEN"
        )
    if not int(config.get("cluster.healing_threshold") or 0):
        problems.append(f"failover is off. Run: lxc config set cluster.healing_threshold={THRESHOLD}")
    return problems


def pool_problems(pool: Mapping[str, Any], drivers: Drivers, remedy: str = "Use btrfs, ZFS or Ceph") -> list[str]:
    """Return why the data in a storage pool, as the API shows it, cannot fail over."""
    driver = drivers[pool["driver"]]
    if driver["replicated"] or driver["shared"]:
        return []
    return [f'the pool "{pool["name"]}" cannot be replicated. {remedy}']


def require(name: str, problems: Sequence[str]) -> None:
    """Raise ApiError with all problems that keep the instance `name` from being protected, if there are any."""
    if problems:
        separator = "\n  " if len(problems) > 1 else " "
        raise ApiError(separator.join([f"Cannot protect {name}:", *problems]))


def overlay_addresses(client: Client, project: str, network: str) -> dict[str, list[str]]:
    """Return the sorted addresses of a project's instances on an overlay, by instance. They need not be running."""
    url = f"/1.0/networks/{quote(network, safe='')}/leases?{urlencode({'project': project})}"
    addresses: dict[str, list[str]] = {}
    for lease in sorted(client.request("GET", url), key=lambda one: one["address"]):
        addresses.setdefault(lease["hostname"], []).append(lease["address"])
    return addresses


def forward_target(listen_address: str, addresses: Iterable[str]) -> str:
    """Return the first of an instance's addresses that has the IP version of an external address, or ""."""
    return next((address for address in addresses if (":" in address) == (":" in listen_address)), "")
