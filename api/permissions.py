"""The permissions that routes declare, and the step that enforces them on all clients but administrators."""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Literal

from lxdnode.api.request import ApiRequest
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.uploads import Decompression, Upload
from lxdnode.node.records.projects import (
    IMAGES_FEATURE,
    NETWORKS_FEATURE,
    PROFILES_FEATURE,
    VOLUMES_FEATURE,
    effective_project,
    get_project,
    project_names,
)
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

Scope = Literal["server", "path", "project", "list", "instance"]
_SCOPES: dict[Scope, str] = {
    "server": "",
    "path": ", for the project in the path",
    "project": " in the project",
    "list": " in the project",
    "instance": ", for the project or this instance",
}


@dataclass(frozen=True)
class Rule:
    """What a permission requires.

    Attributes:
        text: Description for the manual.
        entitlements: The client needs one of these. If there are several, the handler must check which.
        scope: Where the client needs it.
        feature: If the project lacks this feature, the client needs the entitlement in `default` too.
        has_all_projects: With `all-projects`, any client is admitted, and the handler must check each project.
    """

    text: str
    entitlements: tuple[Entitlement, ...] = ()
    scope: Scope = "project"
    feature: str = ""
    has_all_projects: bool = False


def _needs(*entitlements: Entitlement, scope: Scope = "project", feature: str = "") -> Rule:
    text = f"Clients that may {', or '.join(entitlements)}{_SCOPES[scope]}"
    if feature == NETWORKS_FEATURE:
        text += f", if it has `{feature}` and is not `default`"
    elif feature:
        text += f", and in `default` if the project lacks `{feature}`"
    if scope == "list":
        text += ". For the project's other clients, the list is empty"
    return Rule(text, entitlements, scope, feature)


def _lists_all(entitlement: Entitlement, feature: str = "") -> Rule:
    return replace(_needs(entitlement, scope="list", feature=feature), has_all_projects=True)


class Permission(Enum):
    """Which trusted clients may call a route. Administrators may call all."""

    ADMIN = Rule("Administrators only")
    CLIENT = Rule("Every trusted client. A restricted client sees and changes only what is its own")
    IN_PROJECT = Rule("Clients with any access to the project", (Entitlement.VIEW_PROJECT,))
    PROJECT_LIST = Rule(
        f"{IN_PROJECT.text}, or all with `all-projects`. Each gets what it may view",
        IN_PROJECT.entitlements,
        has_all_projects=True,
    )

    VIEW = _needs(Entitlement.VIEW, scope="instance")
    EDIT = _needs(Entitlement.EDIT, scope="instance")
    DELETE = _needs(Entitlement.DELETE, scope="instance")
    CHANGE_STATE = _needs(Entitlement.CHANGE_STATE, scope="instance")
    EXEC = _needs(Entitlement.EXEC, scope="instance")
    CONSOLE = _needs(Entitlement.CONSOLE, scope="instance")
    FILES = _needs(Entitlement.FILES, scope="instance")
    SFTP = _needs(Entitlement.SFTP, scope="instance")
    SNAPSHOTS = _needs(Entitlement.SNAPSHOTS, scope="instance")
    BACKUPS = _needs(Entitlement.BACKUPS, scope="instance")
    EDIT_OR_COPY = _needs(Entitlement.EDIT, Entitlement.FILES, scope="instance")
    SNAPSHOTS_OR_COPY = _needs(Entitlement.SNAPSHOTS, Entitlement.FILES, scope="instance")

    CREATE = _needs(Entitlement.CREATE)
    CHANGE_ALL_STATES = _needs(Entitlement.CHANGE_STATE)
    LIST_IMAGES = _lists_all(Entitlement.VIEW_IMAGES)
    LIST_REGISTRIES = _needs(Entitlement.VIEW_IMAGES, scope="list")
    VIEW_IMAGES = _needs(Entitlement.VIEW_IMAGES)
    CREATE_IMAGES = _needs(Entitlement.CREATE_IMAGES, feature=IMAGES_FEATURE)
    # Whoever creates an instance may download its image.
    DOWNLOAD_IMAGES = _needs(Entitlement.CREATE_IMAGES, Entitlement.CREATE, feature=IMAGES_FEATURE)
    EDIT_IMAGES = _needs(Entitlement.EDIT_IMAGES, feature=IMAGES_FEATURE)
    DELETE_IMAGES = _needs(Entitlement.DELETE_IMAGES, feature=IMAGES_FEATURE)
    LIST_ALIASES = _needs(Entitlement.VIEW_ALIASES, scope="list")
    VIEW_ALIASES = _needs(Entitlement.VIEW_ALIASES)
    CREATE_ALIASES = _needs(Entitlement.CREATE_ALIASES, feature=IMAGES_FEATURE)
    EDIT_ALIASES = _needs(Entitlement.EDIT_ALIASES, feature=IMAGES_FEATURE)
    DELETE_ALIASES = _needs(Entitlement.DELETE_ALIASES, feature=IMAGES_FEATURE)
    LIST_PROFILES = _lists_all(Entitlement.VIEW_PROFILES)
    VIEW_PROFILES = _needs(Entitlement.VIEW_PROFILES)
    CREATE_PROFILES = _needs(Entitlement.CREATE_PROFILES, feature=PROFILES_FEATURE)
    EDIT_PROFILES = _needs(Entitlement.EDIT_PROFILES, feature=PROFILES_FEATURE)
    DELETE_PROFILES = _needs(Entitlement.DELETE_PROFILES, feature=PROFILES_FEATURE)
    LIST_NETWORKS = _lists_all(Entitlement.VIEW_NETWORKS)
    VIEW_NETWORKS = _needs(Entitlement.VIEW_NETWORKS)
    CREATE_NETWORKS = _needs(Entitlement.CREATE_NETWORKS, feature=NETWORKS_FEATURE)
    EDIT_NETWORKS = _needs(Entitlement.EDIT_NETWORKS, feature=NETWORKS_FEATURE)
    DELETE_NETWORKS = _needs(Entitlement.DELETE_NETWORKS, feature=NETWORKS_FEATURE)
    # The rules of the default project's ACLs reveal the addresses and services of other projects.
    LIST_ACLS = _lists_all(Entitlement.VIEW_ACLS, feature=NETWORKS_FEATURE)
    VIEW_ACLS = _needs(Entitlement.VIEW_ACLS, feature=NETWORKS_FEATURE)
    CREATE_ACLS = _needs(Entitlement.CREATE_ACLS, feature=NETWORKS_FEATURE)
    EDIT_ACLS = _needs(Entitlement.EDIT_ACLS, feature=NETWORKS_FEATURE)
    DELETE_ACLS = _needs(Entitlement.DELETE_ACLS, feature=NETWORKS_FEATURE)
    VIEW_VOLUMES = _needs(Entitlement.VIEW_VOLUMES)
    CREATE_VOLUMES = _needs(Entitlement.CREATE_VOLUMES, feature=VOLUMES_FEATURE)
    EDIT_VOLUMES = _needs(Entitlement.EDIT_VOLUMES, feature=VOLUMES_FEATURE)
    DELETE_VOLUMES = _needs(Entitlement.DELETE_VOLUMES, feature=VOLUMES_FEATURE)
    LIST_PLACEMENT = _needs(Entitlement.VIEW_PLACEMENT, scope="list")
    VIEW_PLACEMENT = _needs(Entitlement.VIEW_PLACEMENT)
    CREATE_PLACEMENT = _needs(Entitlement.CREATE_PLACEMENT)
    EDIT_PLACEMENT = _needs(Entitlement.EDIT_PLACEMENT)
    DELETE_PLACEMENT = _needs(Entitlement.DELETE_PLACEMENT)
    VIEW_OWN_NETWORKS = _needs(Entitlement.VIEW_NETWORKS, feature=NETWORKS_FEATURE)
    TRANSFER_IMAGES = _needs(Entitlement.EDIT_IMAGES)
    EXPORT_VOLUMES = _needs(Entitlement.EDIT_VOLUMES)
    VIEW_TRASH = _needs(Entitlement.VIEW, Entitlement.VIEW_VOLUMES)
    RESTORE_TRASH = _needs(Entitlement.CREATE, Entitlement.CREATE_VOLUMES)
    DELETE_TRASH = _needs(Entitlement.DELETE, Entitlement.DELETE_VOLUMES)
    LIST_INSTANCES = _lists_all(Entitlement.VIEW)
    VIEW_ALL = _needs(Entitlement.VIEW)
    DELETE_ALL = _needs(Entitlement.DELETE)
    VIEW_OFFSITE = _needs(Entitlement.VIEW, Entitlement.VIEW_VOLUMES, Entitlement.VIEW_IMAGES)
    OFFSITE = _needs(Entitlement.BACKUPS, Entitlement.EDIT_VOLUMES, Entitlement.EDIT_IMAGES)

    VIEW_PROJECT = _needs(Entitlement.VIEW_PROJECT, scope="path")
    EDIT_PROJECT = _needs(Entitlement.EDIT_PROJECT, scope="path")
    DELETE_PROJECT = _needs(Entitlement.DELETE_PROJECT, scope="path")

    CREATE_PROJECTS = _needs(Entitlement.CREATE_PROJECTS, scope="server")
    VIEW_RESOURCES = _needs(Entitlement.VIEW_RESOURCES, scope="server")
    VIEW_WARNINGS = _needs(Entitlement.VIEW_WARNINGS, scope="server")
    VIEW_PERMISSIONS = _needs(Entitlement.VIEW_PERMISSIONS, scope="server")
    VIEW_IDENTITIES = _needs(Entitlement.VIEW_IDENTITIES, scope="server")
    CREATE_IDENTITIES = _needs(Entitlement.CREATE_IDENTITIES, scope="server")
    EDIT_IDENTITIES = _needs(Entitlement.EDIT_IDENTITIES, scope="server")
    DELETE_IDENTITIES = _needs(Entitlement.DELETE_IDENTITIES, scope="server")
    VIEW_GROUPS = _needs(Entitlement.VIEW_GROUPS, scope="server")
    CREATE_GROUPS = _needs(Entitlement.CREATE_GROUPS, scope="server")
    EDIT_GROUPS = _needs(Entitlement.EDIT_GROUPS, scope="server")
    DELETE_GROUPS = _needs(Entitlement.DELETE_GROUPS, scope="server")
    VIEW_MAPPINGS = _needs(Entitlement.VIEW_MAPPINGS, scope="server")
    CREATE_MAPPINGS = _needs(Entitlement.CREATE_MAPPINGS, scope="server")
    EDIT_MAPPINGS = _needs(Entitlement.EDIT_MAPPINGS, scope="server")
    DELETE_MAPPINGS = _needs(Entitlement.DELETE_MAPPINGS, scope="server")


async def confirm_forwarded(request: ApiRequest) -> None:
    """Check that this member grants a client the access that the forwarding member claims.

    Raises:
        Forbidden: The forwarding member has missed its removal or restriction.
    """
    caller = request.caller
    is_forwarded = caller.member is not None and caller.trusted and not caller.is_daemon
    if is_forwarded and not request.node.trust.is_still_trusted(caller):
        await request.refresh_caller()  # It may be this member that is behind.


async def check_target_allowed(request: ApiRequest) -> None:
    """Raise Forbidden if a restricted client chooses a member although its project does not allow that."""
    if request.query.get("target") and not request.may(Entitlement.CHOOSE_MEMBER):
        restrictions.check_action(await request.view(), request.project, restrictions.TARGET)


def may_choose_member(request: ApiRequest, view: View) -> bool:
    """Return whether `check_target_allowed` would let the client choose a member."""
    if not request.may(Entitlement.CHOOSE_MEMBER):
        try:
            restrictions.check_action(view, request.project, restrictions.TARGET)
        except Forbidden:
            return False
    return True


async def check_restricted(permission: Permission | None, request: ApiRequest) -> None:
    """Check that a restricted client may call a route. No error depends on whether a foreign project exists.

    Args:
        permission: The route's permission. A route that declares none is for administrators only.

    Raises:
        Forbidden: The client lacks the permission.
    """
    if permission is Permission.CLIENT:
        return
    rule: Rule = (permission or Permission.ADMIN).value
    await request.refresh_caller()
    if not rule.entitlements:
        request.require_admin(f"{request.method} {request.path}")
    elif rule.scope == "server":
        request.require_on_server(rule.entitlements[0])
    elif rule.scope == "path":
        request.require(rule.entitlements[0], request.arguments["name"])
    elif not (rule.has_all_projects and request.all_projects):
        _check_in_project(rule, request)


def _check_in_project(rule: Rule, request: ApiRequest) -> None:
    instance = request.arguments["name"] if rule.scope == "instance" else ""
    if rule.scope == "list":
        request.require(Entitlement.VIEW_PROJECT)
    elif not any(request.may(other, instance=instance) for other in rule.entitlements[1:]):
        request.require(rule.entitlements[0], instance=instance)
    get_project(request.node.store.view(), request.project)  # An entitlement on the server fits any name.
    if rule.feature == NETWORKS_FEATURE:
        networks_owner(request)
    volume_type = request.arguments.get("type") if rule.feature == VOLUMES_FEATURE else None
    if volume_type == "image":  # All projects that have an image share its volume.
        request.require_admin("changing an image volume")
    if rule.feature and volume_type not in INSTANCE_TYPES:  # A root volume is never inherited.
        request.require_if_inherited(rule.feature, rule.entitlements[0])


def is_list_hidden(permission: Permission | None, request: ApiRequest) -> bool:
    """Return whether a route lists objects that the caller may not view. As in LXD, that is not an error."""
    rule: Rule = (permission or Permission.ADMIN).value
    if rule.has_all_projects and request.all_projects:
        return False
    return rule.scope == "list" and request.caller.trusted and not request.may(rule.entitlements[0])


def listed_projects(request: ApiRequest, view: View, feature: str, entitlement: Entitlement) -> dict[str, list[str]]:
    """Return the projects whose objects a list has, each with the caller's projects that use those objects.

    A project without `feature` uses the objects of the default project, which are listed only once. If the caller may
    view the owner itself, that is the first of its users. An untrusted client cannot list all projects.
    """
    names = [request.project]
    if request.all_projects and request.caller.trusted:
        names = [name for name in project_names(view) if request.includes(name, entitlement)]
    owners: dict[str, list[str]] = {}
    for name in sorted(names, key=lambda name: name != DEFAULT_PROJECT):
        owners.setdefault(effective_project(view, name, feature), []).append(name)
    return owners


def networks_owner(request: ApiRequest) -> str:
    """Return the project whose networks or ACLs a request manages.

    Raises:
        Forbidden: That is the default project, whose networks all projects share, and the client is restricted.
    """
    owner = request.project_for(NETWORKS_FEATURE)
    if owner == DEFAULT_PROJECT:
        request.require_admin(f"{request.method} {request.path}")
    return owner


def limit_upload(request: ApiRequest) -> Upload | None:
    """Return the bound on the size of a restricted client's backup, or None for an administrator."""
    if request.caller.is_admin:
        return None
    return Upload(request.node.store.view(), request.project, request.services.instances.backups.directory)


def limit_decompression(request: ApiRequest) -> Decompression | None:
    """Return the bound on the decompressed size of a restricted client's backup, or None for an administrator."""
    if request.caller.is_admin:
        return None
    return Decompression(request.node.store.view(), request.project, request.services.instances.backups.directory)
