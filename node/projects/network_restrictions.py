"""What a restricted project may do with its own overlays and ACLs, which every member sets up.

The default project's networks are exempt, because only administrators can change them.
"""

from collections import Counter

import msgspec

from lxdnode.drivers.config import split_list
from lxdnode.drivers.network import acl
from lxdnode.node.errors import Forbidden
from lxdnode.node.projects.keys import RESTRICTED_NETWORKS
from lxdnode.node.projects.restrictions import MAX_ACLS, allows_network, is_restricted
from lxdnode.node.records.networks import ACLS, NETWORKS, Acl, Network
from lxdnode.node.records.projects import NETWORKS_FEATURE, Project
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_MAX_VALUE_LENGTH = 1024
_MAX_DELETING = 20
"""Deleted overlays keep their numbers while a member is offline, so one project could use up all of them."""
_MAX_RULES = 256
_MAX_RULE_BYTES = 64 << 10
_MAX_TOTALS = {"rules": 2048, "comma-separated lists": 512, "bytes": 512 << 10}
"""For all ACLs of a project. Each list is an nftables set, and the time to load those is quadratic in their number."""


def _applies(project: Project) -> bool:
    return is_restricted(project) and project.name != DEFAULT_PROJECT


def default_limits(project: Project) -> dict[str, int]:
    """Return the limits that apply to a project's networks unless its configuration sets them, by key."""
    return {"limits.networks": RESTRICTED_NETWORKS} if _applies(project) and project.has(NETWORKS_FEATURE) else {}


def check_count(view: View, project: Project) -> None:
    """Raise Forbidden if a restricted project may not have another overlay. An explicit limit is checked elsewhere."""
    if not _applies(project):
        return
    phases = [network.phase for _id, network in view.all(NETWORKS) if network.project == project.name]
    deleting = phases.count("deleting")
    if "limits.networks" not in project.config and len(phases) - deleting >= RESTRICTED_NETWORKS:
        raise Forbidden(
            f'Reached maximum number of networks in project "{project.name}": a restricted project can have '
            f"{RESTRICTED_NETWORKS}, unless an administrator sets limits.networks"
        )
    if deleting >= _MAX_DELETING:
        raise Forbidden(
            f'Project "{project.name}" has {deleting} deleted networks that a cluster member has yet to remove: try '
            "again when all members are online"
        )


def check_network(view: View, project: Project, network: Network) -> None:
    """Raise Forbidden if a restricted project may not have an overlay with this name and configuration."""
    if not _applies(project):
        return
    subject = f'network "{network.name}" of project "{project.name}"'
    if not allows_network(view, project, network.name):
        raise Forbidden(
            f"Network not allowed in project: restricted.networks.access or restricted.devices.nic excludes {subject}"
        )
    for key, value in sorted(network.config.items()):
        if len(value) > _MAX_VALUE_LENGTH and not key.startswith("user."):
            raise Forbidden(f'"{key}" of {subject} is too long: use at most {_MAX_VALUE_LENGTH} characters')
    if len(split_list(network.config.get(acl.KEY, ""))) > MAX_ACLS:
        raise Forbidden(f"Too many ACLs on {subject}: use at most {MAX_ACLS}")


def check_acl(view: View, project: Project, old: Acl | None, record: Acl) -> None:
    """Raise Forbidden if a restricted project's ACL is too large, alone or together with the project's other ACLs.

    `view` must already contain the ACL.
    """
    if not _applies(project):
        return
    rules = [*record.ingress, *record.egress]
    if len(rules) > _MAX_RULES or len(msgspec.msgpack.encode(rules)) > _MAX_RULE_BYTES:
        raise Forbidden(
            f'Network ACL "{record.name}" is too large for the restricted project "{project.name}": use at most '
            f"{_MAX_RULES} rules, of {_MAX_RULE_BYTES >> 10} KiB in all"
        )
    if grown := _size(record) - _size(old or Acl()):
        total = _size(*(record for _id, record in view.in_project(ACLS, project.name)))
        for unit in grown:
            if total[unit] > _MAX_TOTALS[unit]:
                raise Forbidden(
                    f'The network ACLs of the restricted project "{project.name}" can have at most '
                    f"{_MAX_TOTALS[unit]} {unit} in all: remove some rules first"
                )


def _size(*acls: Acl) -> Counter[str]:
    """Measure ACLs in the units of `_MAX_TOTALS`."""
    size = Counter[str]()
    for rule in (rule for record in acls for rule in (*record.ingress, *record.egress)):
        fields = (rule.source, rule.destination, rule.source_port, rule.destination_port)
        size["rules"] += 1
        size["comma-separated lists"] += sum("," in field for field in fields)
        size["bytes"] += len(msgspec.msgpack.encode(rule))
    return size
