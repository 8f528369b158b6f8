"""Keep the forwards and load balancers of a project's overlays within the addresses that it has been granted."""

from ipaddress import ip_address

from lxdnode.drivers.config import split_list
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.projects.keys import ADDRESS_LIMIT, RESTRICTED_ADDRESS_LIMIT, SUBNETS, parse_granted_subnet
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.records.external_addresses import HOLDINGS, services
from lxdnode.node.records.projects import PROJECTS, Project, find_project
from lxdnode.node.store.tables import Tx


def _is_granted(project: Project, address: str) -> bool:
    granted = split_list(project.config.get(SUBNETS, "")) if is_restricted(project) else ()
    return any(ip_address(address) in parse_granted_subnet(item) for item in granted)


def _limit(project: Project) -> float:
    return float(project.config.get(ADDRESS_LIMIT) or (RESTRICTED_ADDRESS_LIMIT if is_restricted(project) else "inf"))


def _addresses(tx: Tx, project: str) -> list[str]:
    tx.raw_records(HOLDINGS.name, "")  # Every new address writes to this table.
    return [service.address for service in services(tx.peek) if service.network.project == project]


def check_new(tx: Tx, name: str, address: str) -> None:
    """Raise Forbidden unless the project `name` may have one more fixed address, and may use `address`."""
    project = find_project(tx, name)
    assert project is not None, "a project with a network cannot be deleted"
    if not _is_granted(project, address):
        if is_restricted(project):
            raise Forbidden(
                f'Project "{name}" may not use the listen address {address}: it is not in {SUBNETS} '
                f"({project.config.get(SUBNETS) or 'unset'}). Ask an administrator for an address"
            )
        if any(_is_granted(other, address) for _id, other in tx.all(PROJECTS)):
            raise Forbidden(
                f"The listen address {address} is granted to another project by {SUBNETS}. Choose another address"
            )
    if (limit := _limit(project)) < float("inf") and len(_addresses(tx, name)) >= limit:
        raise Forbidden(
            f'Reached maximum number of fixed addresses in project "{name}": {ADDRESS_LIMIT} is {limit:.0f}'
        )


def check_transaction(tx: Tx) -> None:
    """Raise Invalid if a project's new configuration does not allow the fixed addresses that the project has."""
    for id in [id for table, _group, id in tx.written_keys if table == PROJECTS.name]:
        if (project := tx.get(PROJECTS, id)) is None or (limit := _limit(project)) == float("inf"):
            continue
        addresses = _addresses(tx, project.name)
        if len(addresses) > limit:
            raise Invalid(f'{ADDRESS_LIMIT} is too low: project "{project.name}" has {len(addresses)} addresses')
        for address in addresses:
            if is_restricted(project) and not _is_granted(project, address):
                raise Invalid(
                    f'Project "{project.name}" uses the fixed address {address}: add it to {SUBNETS}, or delete '
                    "its forward or load balancer first"
                )
