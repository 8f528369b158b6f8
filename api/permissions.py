"""The permissions that routes declare, and the step that enforces them on clients that are restricted to projects."""

from enum import Enum

from lxdnode.api.request import ApiRequest
from lxdnode.node.errors import Forbidden
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.records import IMAGES_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE
from lxdnode.node.projects.uploads import Decompression, Upload


class Permission(Enum):
    """Which trusted clients may call a route. Administrators may call all. The values are shown in the manual."""

    ADMIN = "Administrators only"
    CLIENT = "Every trusted client. A restricted client sees and changes only what is its own"
    PROJECT = "Clients with access to the project"
    PROJECT_LIST = "Clients with access to the project. With `all-projects`, each client gets its own projects"
    PROJECT_IN_PATH = "Clients with access to the project in the path"
    EDIT_IMAGES = f"Clients with access to the project, and to `default` if the project lacks `{IMAGES_FEATURE}`"
    EDIT_PROFILES = f"Clients with access to the project, and to `default` if the project lacks `{PROFILES_FEATURE}`"
    EDIT_VOLUMES = f"Clients with access to the project, and to `default` if the project lacks `{VOLUMES_FEATURE}`"


_FEATURES = {
    Permission.EDIT_IMAGES: IMAGES_FEATURE,
    Permission.EDIT_PROFILES: PROFILES_FEATURE,
    Permission.EDIT_VOLUMES: VOLUMES_FEATURE,
}


async def confirm_forwarded(request: ApiRequest) -> None:
    """Check that this member grants a certificate or a login the access that the forwarding member claims.

    Raises:
        Forbidden: The forwarding member has missed its removal or restriction.
    """
    caller, trust = request.caller, request.node.trust
    if caller.member is not None and (caller.certificate or caller.session) and not trust.is_still_trusted(caller):
        await request.view()  # It may be this member that is behind.
        if not trust.is_still_trusted(caller):
            raise Forbidden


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
    if permission in (Permission.ADMIN, None):
        request.require_admin(f"{request.method} {request.path}")
    if permission is Permission.CLIENT:
        return
    await request.refresh_caller()
    if permission is Permission.PROJECT_IN_PATH:
        request.require_project(request.arguments["name"])
    elif not (permission is Permission.PROJECT_LIST and request.all_projects):
        request.require_project(request.project)
    volume_type = request.arguments.get("type") if permission is Permission.EDIT_VOLUMES else None
    if volume_type == "image":  # All projects that have an image share its volume.
        request.require_admin("changing an image volume")
    if permission in _FEATURES and volume_type != "container":  # A root volume is never inherited.
        request.require_feature(_FEATURES[permission])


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
