"""The entitlements that a group can have, by their names in LXD 5.21, and the actions that each allows.

LXD's other names are refused. Editing the server or a storage pool amounts to `admin`.
"""

from dataclasses import replace
from typing import NamedTuple

from lxdnode.node.auth.grants import NO_ACCESS, NOTHING, Entitlement, Entitlements, Grants

SERVER = "server"
PROJECT = "project"
INSTANCE = "instance"
ADMIN_ROLE = "admin"


class Definition(NamedTuple):
    """The actions that a named entitlement allows, and its description for the manual."""

    description: str
    actions: Entitlements


def _may(*actions: Entitlement) -> Definition:
    return Definition(f"May {', '.join(actions)}.", frozenset(actions))


def _role(description: str, *parts: Definition) -> Definition:
    return Definition(description, NOTHING.union(*(part.actions for part in parts)))


def _collection(plural: str, suffix: str, manager: str = "") -> dict[str, Definition]:
    """Define `can_view_PLURAL` and so on as `Entitlement.VIEW_SUFFIX` and so on, and a role that has all four."""
    actions = {verb: Entitlement[f"{verb.upper()}_{suffix}"] for verb in ("view", "create", "edit", "delete")}
    single = {f"can_{verb}_{plural}": _may(action) for verb, action in actions.items()}
    return {manager: _may(*actions.values()), **single} if manager else single


def _viewing(definitions: dict[str, Definition]) -> list[Definition]:
    return [definition for name, definition in definitions.items() if name.startswith("can_view")]


_USER = (Entitlement.VIEW, Entitlement.EXEC, Entitlement.CONSOLE, Entitlement.FILES, Entitlement.SFTP)
_OPERATOR = (*_USER, Entitlement.CHANGE_STATE, Entitlement.SNAPSHOTS, Entitlement.BACKUPS)
_INSTANCE = {
    "user": _may(*_USER),
    "operator": _may(*_OPERATOR),
    "can_view": _may(Entitlement.VIEW),
    "can_edit": _may(Entitlement.VIEW, Entitlement.EDIT),
    "can_delete": _may(Entitlement.VIEW, Entitlement.DELETE),
    "can_update_state": _may(Entitlement.VIEW, Entitlement.CHANGE_STATE),
    "can_exec": _may(Entitlement.VIEW, Entitlement.EXEC),
    "can_access_console": _may(Entitlement.VIEW, Entitlement.CONSOLE),
    "can_access_files": _may(Entitlement.VIEW, Entitlement.FILES),
    "can_connect_sftp": _may(Entitlement.VIEW, Entitlement.SFTP),
    "can_manage_snapshots": _may(Entitlement.VIEW, Entitlement.SNAPSHOTS),
    "can_manage_backups": _may(Entitlement.VIEW, Entitlement.BACKUPS),
}

_CONTENTS = {
    "can_view": _may(Entitlement.VIEW_PROJECT),
    "instance_manager": _may(*_OPERATOR, Entitlement.CREATE, Entitlement.EDIT, Entitlement.DELETE),
    "can_view_instances": _INSTANCE["can_view"],
    "can_create_instances": _may(Entitlement.CREATE),
    "can_edit_instances": _INSTANCE["can_edit"],
    "can_delete_instances": _INSTANCE["can_delete"],
    "can_operate_instances": _INSTANCE["operator"],
    **_collection("images", "IMAGES", "image_manager"),
    **_collection("image_aliases", "ALIASES", "image_alias_manager"),
    **_collection("profiles", "PROFILES", "profile_manager"),
    **_collection("networks", "NETWORKS", "network_manager"),
    **_collection("network_acls", "ACLS", "network_acl_manager"),
    **_collection("storage_volumes", "VOLUMES", "storage_volume_manager"),
    **_collection("placement_groups", "PLACEMENT", "placement_group_manager"),
    "can_view_operations": _may(Entitlement.VIEW_OPERATIONS),
    "can_view_events": _may(Entitlement.VIEW_EVENTS),
    "can_view_metrics": _may(Entitlement.VIEW_METRICS),
}
_PROJECT = {
    "operator": _role("May do everything in the project, but not change or delete it.", *_CONTENTS.values()),
    "viewer": _role("May view the project's objects, but no files, consoles or secrets.", *_viewing(_CONTENTS)),
    "can_edit": _role(
        "May change the project, including its limits and restrictions.",
        _may(Entitlement.VIEW_PROJECT, Entitlement.EDIT_PROJECT),
    ),
    "can_delete": _role("May delete the project.", _may(Entitlement.VIEW_PROJECT, Entitlement.DELETE_PROJECT)),
    **_CONTENTS,
}

_ACCESS = {
    "can_view_permissions": _may(Entitlement.VIEW_PERMISSIONS),
    **_collection("identities", "IDENTITIES"),
    **_collection("groups", "GROUPS"),
    **_collection("identity_provider_groups", "MAPPINGS"),
}
_PROJECTS = {
    "can_view_projects": _role("Is a viewer of all projects.", _PROJECT["viewer"]),
    "can_create_projects": _may(Entitlement.CREATE_PROJECTS),
    "can_edit_projects": _role("May change all projects, including their restrictions.", _PROJECT["can_edit"]),
    "can_delete_projects": _role("May delete all projects.", _PROJECT["can_delete"]),
}
_MEMBERS = {
    "can_view_resources": _may(Entitlement.VIEW_RESOURCES),
    "can_view_metrics": _may(Entitlement.VIEW_METRICS, Entitlement.VIEW_SERVER_METRICS),
    "can_view_warnings": _may(Entitlement.VIEW_WARNINGS),
    "can_override_cluster_target_restriction": _may(Entitlement.CHOOSE_MEMBER),
}
_SERVER = {
    ADMIN_ROLE: Definition("May do everything, like root on every member.", frozenset(Entitlement)),
    "viewer": _role("May view all projects, members and access rights.", *_viewing(_ACCESS | _PROJECTS | _MEMBERS)),
    "permission_manager": _role("May manage identities and groups, and so become an administrator.", *_ACCESS.values()),
    "project_manager": _role("May manage all projects and their objects.", _PROJECT["operator"], *_PROJECTS.values()),
    **_ACCESS,
    **_PROJECTS,
    **_MEMBERS,
}

ENTITLEMENTS = {SERVER: _SERVER, PROJECT: _PROJECT, INSTANCE: _INSTANCE}
"""The definitions of all entitlements, by entity type and then by the entitlement's name."""


def operator_of(projects: frozenset[str], others: Grants = NO_ACCESS) -> Grants:
    """Return the access rights of a certificate that is restricted to `projects`, combined with the rights `others`."""
    if others.is_admin or (others.is_restricted and not projects):
        return others
    added = {name: others.in_projects.get(name, NOTHING) | _PROJECT["operator"].actions for name in projects}
    return replace(others, in_projects={**others.in_projects, **added}, is_restricted=True)


def has(grants: Grants, entity_type: str, name: str, project: str = "", instance: str = "") -> bool:
    """Return whether `grants` allow all actions of the entitlement `name` on the server, a project or an instance.

    `instance` is the ID of the instance.
    """
    if name == ADMIN_ROLE:
        return grants.is_admin
    return all(grants.allows(action, project, instance) for action in ENTITLEMENTS[entity_type][name].actions)


def held(grants: Grants, entity_type: str, project: str = "", instance: str = "") -> list[str]:
    """Return the names of the entitlements that `grants` fully allow on an entity. The names of roles are left out."""
    names = (name for name in ENTITLEMENTS[entity_type] if name.startswith("can_"))
    return [name for name in names if has(grants, entity_type, name, project, instance)]
