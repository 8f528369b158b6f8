"""What each role may do, from LXD's published description of its entitlements and from doc/access.md.

Nothing here may be derived from the daemon's code. An ability is `VERB KIND`. A role is `ENTITY_TYPE-ENTITLEMENT`.
"""

import re

ANYONE = "anyone"
ADMIN = "administer"
MEMBER = "be member"
"""No role has this ability. `ADMIN` includes all others."""
_CRUD = ("view", "create", "edit", "delete")
_PROJECT_KINDS = {
    "instance": "instances",
    "image": "images",
    "image_alias": "image_aliases",
    "profile": "profiles",
    "network": "networks",
    "network_acl": "network_acls",
    "storage_volume": "storage_volumes",
    "placement_group": "placement_groups",
}
_ACCESS_KINDS = ("identities", "groups", "identity_provider_groups")


def _can(verbs: str | tuple[str, ...], *kinds: str) -> set[str]:
    return {f"{verb} {kind}" for verb in (verbs.split() if isinstance(verbs, str) else verbs) for kind in kinds}


_USE = _can("view exec access_console access_files connect_sftp", "instances")
_OPERATE = _USE | _can("update_state manage_snapshots manage_backups", "instances")
_VIEW_PROJECT = _can("view", "project", "operations", "events", "metrics", *_PROJECT_KINDS.values())
_OPERATE_PROJECT = _VIEW_PROJECT | _OPERATE | _can(_CRUD, *_PROJECT_KINDS.values())
_ON_INSTANCE = {
    "user": _USE,
    "operator": _OPERATE,
    **{
        f"can_{action.split()[0]}": {action, "view instances"}
        for action in sorted(_OPERATE | _can("edit delete", "instances"))
    },
}
_ON_PROJECT = {
    "viewer": _VIEW_PROJECT,
    "operator": _OPERATE_PROJECT,
    "can_operate_instances": _OPERATE,
    **{f"{kind}_manager": _can(_CRUD, plural) for kind, plural in _PROJECT_KINDS.items()},
    "instance_manager": _can(_CRUD, "instances") | _OPERATE,
    **{f"can_{verb}": _can(verb, "project") for verb in ("view", "edit", "delete")},
    **{f"can_view_{kind}": _can("view", kind) for kind in ("operations", "events", "metrics")},
    **{f"can_{verb}_{kind}": _can(verb, kind) for verb in _CRUD for kind in _PROJECT_KINDS.values()},
    **{f"can_{verb}_instances": _can(("view", verb), "instances") for verb in ("edit", "delete")},
}
_ON_SERVER = {
    "admin": {ADMIN},
    "viewer": _VIEW_PROJECT | _can("view", "resources", "warnings", "permissions", *_ACCESS_KINDS),
    "permission_manager": _can(_CRUD, *_ACCESS_KINDS) | {"view permissions"},
    "project_manager": _OPERATE_PROJECT | _can(_CRUD, "project"),
    "can_view_projects": _VIEW_PROJECT,
    "can_create_projects": {"create project"},
    "can_edit_projects": _can("view edit", "project"),
    "can_delete_projects": _can("view delete", "project"),
    "can_override_cluster_target_restriction": set(),
    **{f"can_view_{kind}": _can("view", kind) for kind in ("resources", "warnings", "metrics", "permissions")},
    **{f"can_{verb}_{kind}": _can(verb, kind) for verb in _CRUD for kind in _ACCESS_KINDS},
}
ROLES: dict[str, set[str]] = {
    "none": set(),
    **{f"server-{name}": abilities for name, abilities in _ON_SERVER.items()},
    **{f"project-{name}": abilities | {"view project"} for name, abilities in _ON_PROJECT.items()},
    **{f"instance-{name}": abilities | {"view project"} for name, abilities in _ON_INSTANCE.items()},
}
ROLES |= {
    role: able | {"download images"} for role, able in ROLES.items() if able & _can("create", "images", "instances")
}


def _collection(path: str, kind: str, listing: str = "view project") -> list[tuple[str, str]]:
    """Return the usual rules. A list in a project is not refused, but has only what the client may view."""
    return [
        (f"GET {path}", listing),
        (f"POST {path}", f"create {kind}"),
        (f"DELETE {path}/x", f"delete {kind}"),
        (f"GET {path}/x.*", f"view {kind}"),
        (rf"\w+ {path}/x.*", f"edit {kind}"),
    ]


_VOLUMES = "storage-pools/x/volumes"
_RULES = [
    (r"GET (/|/1.0|/healthz|/readyz|/ui.*|/.well-known/.*)|\w+ /oidc/.*", ANYONE),
    (r"\w+ /internal/(acme|replicas(/x)?|originals|trash-usage)", MEMBER),
    (r"\w+ /internal/((containers|volumes|images|backup-targets)/.*|.*/(problems|refetch|chunks))", MEMBER),
    (r"GET (metadata/[a-z-]+|cluster(/(members|groups)(/x)?)?|auth/(roles|identities/current))", ANYONE),
    (r"GET (certificates|logins|downloads/.*)|POST (logins|downloads)", ANYONE),
    (r"GET auth/identities(/x)?|POST (logins/password|auth/invitations/(show|accept))", ANYONE),
    (r"POST (logins/current/(activity|confirm)|auth/account/.*)", ANYONE),
    (r"POST auth/identities/tls", "create identities"),
    *_collection("auth/identities/x", "identities"),
    *_collection("auth/groups", "groups", "view groups"),
    *_collection("auth/identity-provider-groups", "identity_provider_groups", "view identity_provider_groups"),
    (r"GET auth/permissions", "view permissions"),
    (r"GET auth/grants", "view groups"),
    (r"POST auth/grants.*", "create groups, edit identities, edit identity_provider_groups"),
    (r"POST auth/invitations", ", ".join(_ON_SERVER["permission_manager"])),
    (r"GET auth/explain", "view identities, view groups"),
    (r"GET (resources|cluster/(members/x/(state|usage-history)|failover|addresses))", "view resources"),
    (r"GET (warnings.*|health-checks)", "view warnings"),
    (r"GET instance-states", "view project"),
    (r"POST remote-images", "download images"),
    (r"GET metrics", "view metrics"),
    *_collection("projects", "project", ANYONE),
    (
        r"GET (operations|events|trash|backup-status|offsite-backups|network-allocations|registries|protection)",
        "view project",
    ),
    (r"GET (storage-pools(/x(/resources|/volumes)?)?|storage-volumes.*)", "view project"),
    (r"GET operations/x(/wait)?", "view operations"),
    (r"\w+ instances/x/(exec|logs.*)", "exec instances"),
    (r"\w+ instances/x/console.*", "access_console instances"),
    (r"\w+ instances/x/(files|directory|metadata.*)", "access_files instances"),
    (r"GET instances/x/sftp", "connect_sftp instances"),
    (r"PUT instances(/x/state)?", "update_state instances"),
    (r"(?!GET)\w+ instances/x/snapshots.*", "manage_snapshots instances"),
    (r"(?!GET)\w+ instances/x/backups.*|GET instances/x/backups/x/export", "manage_backups instances"),
    (r"POST instances/x/failover", ADMIN),
    *_collection("instances", "instances"),
    (r"GET images/x/export|(PUT|DELETE) registries/x", "edit images"),
    (r"GET registries/x", "view images"),
    *_collection("images/aliases", "image_aliases"),
    *_collection("images", "images"),
    *_collection("profiles", "profiles"),
    *_collection("placement-groups", "placement_groups"),
    *_collection("networks", "networks"),
    *_collection("network-acls", "network_acls"),
    (f"POST {_VOLUMES}", "create storage_volumes"),
    (f"GET {_VOLUMES}/.*/(export|files|file-status)", "edit storage_volumes"),
    (rf"\w+ {_VOLUMES}/.*/files", "edit storage_volumes, access_files instances"),
    *_collection(f"{_VOLUMES}/x", "storage_volumes"),
    # The entry in the trash and the off-site backup are those of instances.
    (r"GET (trash|offsite-backups)/x", "view instances"),
    (r"GET diverged-data", "view project"),
    (r"GET diverged-data/x", "view instances"),
    (r"POST diverged-data/x", "create instances, access_files instances"),
    (r"DELETE diverged-data/x", "delete instances"),
    (r"POST trash/x", "create instances"),
    (r"DELETE trash(/x)?", "delete instances"),
    (r"POST offsite-backups(/x/test)?", "manage_backups instances"),
    (r"GET offsite-backups/x/(directory|files)", "manage_backups instances, access_files instances"),
    (r"POST offsite-backups/x/restore", "manage_backups instances, create instances"),
]
"""Requests without `/1.0/`, and the abilities that they need. The first match applies. The rest need `ADMIN`."""


def needed_for(method: str, path: str) -> set[str]:
    """Return the abilities that a route needs for an object that another client has created."""
    request = f"{method} {re.sub('<.*?>', 'x', path).removeprefix('/1.0/')}"
    needed = next((abilities for pattern, abilities in _RULES if re.fullmatch(pattern, request)), ADMIN)
    return set(needed.split(", ")) - {ANYONE}


def abilities_of(role: str, *, in_its_project: bool, on_its_instance: bool) -> set[str]:
    """Return the abilities of a role for one object. They are inherited from the server down, and never upward."""
    if not (in_its_project or role.startswith("server-")):
        return set()
    return {"view project"} if role.startswith("instance-") and not on_its_instance else ROLES[role]
