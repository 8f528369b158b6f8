"""Decide which access rights amount to root on the cluster members.

Both the warnings about roles and the requirement of a second factor use this definition. It looks only at rights and
projects, not at instances. So a user of a container that an administrator has made privileged does not count as root.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from lxdnode.drivers.config import is_true
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth.grants import NOTHING, Entitlement, Grants
from lxdnode.node.records.projects import PROFILES_FEATURE, effective_project, find_project, project_names
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_CONFIGURING = frozenset({Entitlement.CREATE, Entitlement.EDIT, Entitlement.EDIT_PROFILES})
_ADMINISTERING = frozenset(
    {
        Entitlement.CREATE_IDENTITIES,
        Entitlement.EDIT_IDENTITIES,
        Entitlement.EDIT_GROUPS,
        Entitlement.CREATE_MAPPINGS,
        Entitlement.EDIT_MAPPINGS,
        Entitlement.EDIT_PROJECT,
    }
)
"""On the server, each of these lets its holder become an administrator, or lift the restrictions of any project."""
_DISK = "restricted.devices.disk"
_ESCAPES = (
    "restricted.containers.privilege",
    "restricted.containers.lowlevel",
    "restricted.virtual-machines.lowlevel",
    "restricted.devices.unix-block",
    "restricted.devices.unix-char",
    "restricted.devices.pci",
    "restricted.devices.proxy",  # A proxy can connect to the daemon's Unix socket as root.
    _DISK,
)
"""The restrictions that give control of the host if they are set to `allow`."""


class Opening(NamedTuple):
    """A project through which someone can become root.

    `cause` completes the sentence "Project NAME ...", and `remedy` says how to remove the cause.
    """

    project: str
    cause: str
    remedy: str


def amounts_to_root(view: View, grants: Grants) -> bool:
    """Return whether the holder of some grants is root on the members, or can become root."""
    return grants.is_admin or bool(grants.on_server & (_ADMINISTERING | _CONFIGURING)) or any(openings(view, grants))


def openings(view: View, grants: Grants) -> Iterator[Opening]:
    """Yield the projects in which the rights `grants` look harmless, but let a user become root on the members."""
    configured = {name for name, held in grants.in_projects.items() if held & _CONFIGURING}
    configured |= {held.project for held in grants.on_instances.values() if Entitlement.EDIT in held.entitlements}
    if Entitlement.EDIT_PROFILES in grants.in_projects.get(DEFAULT_PROJECT, NOTHING):
        configured |= {
            name for name in project_names(view) if effective_project(view, name, PROFILES_FEATURE) == DEFAULT_PROJECT
        }
    for name in sorted(configured | grants.in_projects.keys()):
        project = find_project(view, name)
        if name in configured and (opening := _opening_of(name, project.config if project else {})):
            yield opening
        elif Entitlement.EDIT_PROJECT in grants.in_projects.get(name, NOTHING):
            yield Opening(name, "can have its restrictions lifted", 'Remove the permission "can_edit" on the project')


def _opening_of(name: str, config: Mapping[str, str]) -> Opening | None:
    if not is_true(config.get("restricted")):
        command = shell_command("lxd-node project set", name, "restricted=true")
        return Opening(name, "is not restricted", f"Run: {command}")
    for key in _ESCAPES:
        if config.get(key) == "allow" and not (key == _DISK and config.get(f"{_DISK}.paths")):
            command = shell_command("lxd-node project unset", name, key)
            return Opening(name, f"has {key}=allow", f"Run: {command}")
    return None
