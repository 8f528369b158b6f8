"""The permissions that routes declare, and the step that enforces them on clients that are restricted to projects."""

from dataclasses import dataclass
from enum import Enum

from lxdnode.api.request import ApiRequest
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.records import IMAGES_FEATURE, NETWORKS_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE
from lxdnode.node.projects.uploads import Decompression, Upload
from lxdnode.node.store.tables import DEFAULT_PROJECT

_OWN_NETWORKS = f"if it has `{NETWORKS_FEATURE}` and is not `default`"


@dataclass(frozen=True)
class Rule:
    """What a permission requires.

    Attributes:
        text: Description for the manual.
        entitlement: What the client needs in the project.
        feature: If the project lacks this feature, the client needs the entitlement in `default` too.
    """

    text: str
    entitlement: Entitlement | None = None
    feature: str = ""


def _needs(entitlement: Entitlement, feature: str = "") -> Rule:
    inherited = f", and in `default` if the project lacks `{feature}`" if feature else ""
    return Rule(f"Clients that may {entitlement} in the project{inherited}", entitlement, feature)


class Permission(Enum):
    """Which trusted clients may call a route. Administrators may call all."""

    ADMIN = Rule("Administrators only")
    CLIENT = Rule("Every trusted client. A restricted client sees and changes only what is its own")
    VIEW = _needs(Entitlement.VIEW)
    EDIT = _needs(Entitlement.EDIT)
    CHANGE_STATE = _needs(Entitlement.CHANGE_STATE)
    EXEC = _needs(Entitlement.EXEC)
    FILES = _needs(Entitlement.FILES)
    SNAPSHOTS = _needs(Entitlement.SNAPSHOTS)
    BACKUPS = _needs(Entitlement.BACKUPS)
    PROJECT_LIST = Rule(f"{VIEW.text}. With `all-projects`, each client gets its own projects", Entitlement.VIEW)
    PROJECT_IN_PATH = Rule(f"{VIEW.text} in the path", Entitlement.VIEW)
    EDIT_IMAGES = _needs(Entitlement.EDIT, IMAGES_FEATURE)
    VIEW_OWN_NETWORKS = Rule(f"{VIEW.text}, {_OWN_NETWORKS}", Entitlement.VIEW, NETWORKS_FEATURE)
    EDIT_NETWORKS = Rule(f"{EDIT.text}, {_OWN_NETWORKS}", Entitlement.EDIT, NETWORKS_FEATURE)
    EDIT_PROFILES = _needs(Entitlement.EDIT, PROFILES_FEATURE)
    EDIT_VOLUMES = _needs(Entitlement.EDIT, VOLUMES_FEATURE)
    VOLUME_SNAPSHOTS = _needs(Entitlement.SNAPSHOTS, VOLUMES_FEATURE)
    VOLUME_BACKUPS = _needs(Entitlement.BACKUPS, VOLUMES_FEATURE)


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
    if request.query.get("target") and not request.caller.is_admin:
        restrictions.check_action(await request.view(), request.project, restrictions.TARGET)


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
    if rule.entitlement is None:
        request.require_admin(f"{request.method} {request.path}")
        return
    await request.refresh_caller()
    if permission is Permission.PROJECT_IN_PATH:
        request.require(rule.entitlement, request.arguments["name"])
    elif not (permission is Permission.PROJECT_LIST and request.all_projects):
        request.require(rule.entitlement)
    if rule.feature == NETWORKS_FEATURE:
        networks_owner(request)
    volume_type = request.arguments.get("type") if rule.feature == VOLUMES_FEATURE else None
    if volume_type == "image":  # All projects that have an image share its volume.
        request.require_admin("changing an image volume")
    if rule.feature and volume_type not in INSTANCE_TYPES:  # A root volume is never inherited.
        request.require_feature(rule.feature, entitlement=rule.entitlement)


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
    return Upload(request.node.store.view(), request.project, request.services.containers.backups.directory)


def limit_decompression(request: ApiRequest) -> Decompression | None:
    """Return the bound on the decompressed size of a restricted client's backup, or None for an administrator."""
    if request.caller.is_admin:
        return None
    return Decompression(request.node.store.view(), request.project, request.services.containers.backups.directory)
