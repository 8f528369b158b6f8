"""What an identity may do. Everything that is not granted is denied."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple
from urllib.parse import unquote

from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import project_of_url
from lxdnode.node.store.tables import View


class Entitlement(StrEnum):
    """A kind of action that can be granted. No entitlement implies another.

    The values complete "may ..." in errors and in the manual. `entitlements.py` maps each name in the API to a set of
    these values.
    """

    # On one instance, or on all in a project.
    VIEW = "view instances"
    EDIT = "change instances"
    DELETE = "delete instances"
    CHANGE_STATE = "start and stop instances"
    EXEC = "run commands and read logs"
    CONSOLE = "use consoles"
    FILES = "access files"
    SFTP = "use SFTP"
    SNAPSHOTS = "manage snapshots"
    BACKUPS = "manage and download backups"
    # In a project.
    CREATE = "create instances"
    VIEW_PROJECT = "view the settings"
    EDIT_PROJECT = "change the settings"
    DELETE_PROJECT = "delete projects"
    VIEW_OPERATIONS = "view operations"
    VIEW_EVENTS = "view events"
    VIEW_METRICS = "view metrics"
    VIEW_IMAGES = "view images"
    CREATE_IMAGES = "create images"
    EDIT_IMAGES = "change and download images"
    DELETE_IMAGES = "delete images"
    VIEW_ALIASES = "view image aliases"
    CREATE_ALIASES = "create image aliases"
    EDIT_ALIASES = "change image aliases"
    DELETE_ALIASES = "delete image aliases"
    VIEW_PROFILES = "view profiles"
    CREATE_PROFILES = "create profiles"
    EDIT_PROFILES = "change profiles"
    DELETE_PROFILES = "delete profiles"
    VIEW_NETWORKS = "view networks"
    CREATE_NETWORKS = "create networks"
    EDIT_NETWORKS = "change networks"
    DELETE_NETWORKS = "delete networks"
    VIEW_ACLS = "view network ACLs"
    CREATE_ACLS = "create network ACLs"
    EDIT_ACLS = "change network ACLs"
    DELETE_ACLS = "delete network ACLs"
    VIEW_VOLUMES = "view volumes"
    CREATE_VOLUMES = "create volumes"
    EDIT_VOLUMES = "change, attach and copy volumes"
    DELETE_VOLUMES = "delete volumes"
    VIEW_PLACEMENT = "view placement groups"
    CREATE_PLACEMENT = "create placement groups"
    EDIT_PLACEMENT = "change placement groups"
    DELETE_PLACEMENT = "delete placement groups"
    # On the server.
    CREATE_PROJECTS = "create projects"
    CHOOSE_MEMBER = "choose a cluster member despite a project's restriction"
    VIEW_RESOURCES = "view the resources and state of members"
    VIEW_SERVER_METRICS = "view the metrics of members"
    VIEW_WARNINGS = "view warnings"
    VIEW_PERMISSIONS = "view permissions"
    VIEW_IDENTITIES = "view identities"
    CREATE_IDENTITIES = "create identities"
    EDIT_IDENTITIES = "change identities"
    DELETE_IDENTITIES = "delete identities"
    VIEW_GROUPS = "view groups"
    CREATE_GROUPS = "create groups"
    EDIT_GROUPS = "change groups"
    DELETE_GROUPS = "delete groups"
    VIEW_MAPPINGS = "view identity provider groups"
    CREATE_MAPPINGS = "create identity provider groups"
    EDIT_MAPPINGS = "change identity provider groups"
    DELETE_MAPPINGS = "delete identity provider groups"


Entitlements = frozenset[Entitlement]
NOTHING: Entitlements = frozenset()

_INSTANCE_URL = re.compile(r"/1\.0/(?:instances|containers|virtual-machines)/([^/?]+)")
_NEEDED_TO_SEE = {
    "images": Entitlement.VIEW_IMAGES,
    "registries": Entitlement.VIEW_IMAGES,
    "profiles": Entitlement.VIEW_PROFILES,
    "networks": Entitlement.VIEW_NETWORKS,
    "network-acls": Entitlement.VIEW_ACLS,
    "storage-pools": Entitlement.VIEW_VOLUMES,
    "storage_volumes": Entitlement.VIEW_VOLUMES,
    "placement-groups": Entitlement.VIEW_PLACEMENT,
}
"""By the collection in the URL of an object, as it appears in `used_by` and in an operation's resources."""


def instance_in(url: str) -> str:
    """Return the name of the instance in an API URL such as `/1.0/instances/NAME/snapshots`, or "" if it has none."""
    match = _INSTANCE_URL.match(url)
    return unquote(match[1]) if match else ""


class InstanceGrant(NamedTuple):
    """The entitlements on one instance, and the name that the instance had when the entitlements were looked up."""

    project: str
    name: str
    entitlements: Entitlements


@dataclass(frozen=True)
class Grants:
    """The access of an identity. Projects inherit entitlements from the server, and instances from their project.

    Attributes:
        in_projects: The entitlements in each project, by project name.
        on_instances: The entitlements on single instances, by instance ID.
        groups: The IDs of the groups from which the entitlements come.
        is_restricted: False for an administrator, and for a client about which nothing is known.
    """

    on_server: Entitlements = NOTHING
    in_projects: Mapping[str, Entitlements] = field(default_factory=dict)
    on_instances: Mapping[str, InstanceGrant] = field(default_factory=dict)
    groups: frozenset[str] = frozenset()
    is_admin: bool = False
    is_restricted: bool = True

    def __hash__(self) -> int:
        return hash((self.projects, self.groups))

    @cached_property
    def projects(self) -> frozenset[str]:
        """The projects in which the identity has rights on the project itself or on one of its instances.

        Server-wide rights (`on_server`) may give access to further projects.
        """
        return frozenset(self.in_projects) | {held.project for held in self.on_instances.values()}

    @cached_property
    def _ids(self) -> dict[tuple[str, str], str]:
        return {(held.project, held.name): id for id, held in self.on_instances.items()}

    @cached_property
    def _filters(self) -> dict[tuple[Entitlement, ...], Callable[[str, str], bool]]:
        return {}

    def allows(self, entitlement: Entitlement, project: str = "", instance: str = "") -> bool:
        """Return whether a kind of action is allowed on the server, in a project, or on its instance with this ID."""
        if self.is_admin or entitlement in self.on_server or entitlement in self.in_projects.get(project, NOTHING):
            return True
        if (own := self.on_instances.get(instance)) and own.project == project and entitlement in own.entitlements:
            return True
        return entitlement is Entitlement.VIEW_PROJECT and project in self.projects

    def instance_filter(self, *entitlements: Entitlement) -> Callable[[str, str], bool]:
        """Return a fast predicate of (project, instance ID) that is true if any of `entitlements` is allowed."""
        if entitlements not in self._filters:
            everywhere = any(map(self.allows, entitlements))
            projects = {name for name, held in self.in_projects.items() if not held.isdisjoint(entitlements)}
            ids = {id for id, held in self.on_instances.items() if not held.entitlements.isdisjoint(entitlements)}
            self._filters[entitlements] = lambda project, id: everywhere or project in projects or id in ids
        return self._filters[entitlements]

    def shows(self, url: str, view: View | None = None) -> bool:
        """Return whether the object at an API URL is visible.

        Args:
            view: The current database, if instances may have changed their names since these grants were looked up.
        """
        project = project_of_url(url)
        if name := instance_in(url):
            id = (view and view.find(INSTANCES.kind, name, project)) or self._ids.get((project, name), "")
            return self.allows(Entitlement.VIEW, project, id)
        collection = url.removeprefix("/1.0/").partition("/")[0]
        return self.allows(_NEEDED_TO_SEE.get(collection, Entitlement.VIEW_PROJECT), project)

    def covers(self, other: "Grants", view: View) -> bool:
        """Return whether these grants allow everything that `other` allows.

        Instances that no longer exist in `view` are ignored. Otherwise the deletion of one instance would close the
        terminals that its users have open in all other instances.
        """
        if self.is_admin or self is other or self == other:
            return True
        return (
            not other.is_admin
            and other.on_server <= self.on_server
            and all(
                self.allows(entitlement, project) for project, held in other.in_projects.items() for entitlement in held
            )
            and all(
                self.allows(entitlement, held.project, id) or view.get(INSTANCES, id) is None
                for id, held in other.on_instances.items()
                for entitlement in held.entitlements
            )
        )

    def within(self, projects: frozenset[str]) -> "Grants":
        """Return a restricted client's access rights without the rights on any project outside of `projects`."""
        if self.projects <= projects:
            return self
        return replace(
            self,
            in_projects={name: held for name, held in self.in_projects.items() if name in projects},
            on_instances={id: held for id, held in self.on_instances.items() if held.project in projects},
        )


NO_ACCESS = Grants(is_restricted=False)
ADMIN = Grants(is_admin=True, is_restricted=False)
