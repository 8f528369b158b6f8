"""Validation, queries and transaction functions for project records."""

import re
import uuid
from collections.abc import Iterable, Mapping
from urllib.parse import quote

import msgspec

from lxdnode.drivers.config import InvalidKey, split_list, without_empty
from lxdnode.drivers.errors import with_remedy
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, error_context
from lxdnode.node.projects import limits, restrictions
from lxdnode.node.projects.keys import FEATURES, PROJECT_KEYS
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.images import IMAGES, REGISTRIES, image_group
from lxdnode.node.records.instances import INSTANCES, PLACEMENT_GROUPS
from lxdnode.node.records.members import CLUSTER_GROUPS, DEFAULT_GROUP
from lxdnode.node.records.networks import ACLS, NETWORKS
from lxdnode.node.records.profiles import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import (
    ALLOCATION_LOCKS,
    KIND,
    NETWORKS_FEATURE,
    PROFILES_FEATURE,
    PROJECTS,
    Project,
    find_project,
    get_project,
    profile_url,
    project_id,
    with_project,
)
from lxdnode.node.records.storage import POOLS, custom_volume_url, custom_volumes
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Tx, View, names_group

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9.-]{0,62}")
"""A project's name becomes part of the DNS name, the volume name and the AppArmor profile of each instance."""
_FORBIDDEN_CHARACTERS = {"/": "slashes", " ": "spaces", "_": "underscores", "'": "quotes", '"': "quotes"}


def check_name(name: str) -> None:
    """Raise Invalid if a name cannot be used for a project."""
    if not name:
        raise Invalid(with_remedy("No name provided", 'Set "name" in the request body'))
    for character, plural in _FORBIDDEN_CHARACTERS.items():
        if character in name:
            raise Invalid(f"Project names may not contain {plural}")
    if name == "*":
        raise Invalid("Reserved project name")
    if name in (".", ".."):
        raise Invalid(f'Invalid project name "{name}"')
    if not _NAME.fullmatch(name):
        raise Invalid(
            f"Invalid project name {name!r}: use at most 63 letters, digits, dots and hyphens, and start with a letter "
            "or digit"
        )


def create(tx: Tx, name: str, description: str, config: Mapping[str, str]) -> None:
    """Create a project, with its own default profile if it has `features.profiles`.

    Raises:
        Invalid: The name or configuration is invalid, or some members do not support projects.
        AlreadyExists: The name is in use.
    """
    check_name(name)
    project = Project(
        name=name, description=description, config=dict.fromkeys(FEATURES, "true") | without_empty(config)
    )
    _check_config(project)
    _check_cluster_groups(tx, project)
    _check_pool_keys(tx, project.config)
    id = str(uuid.uuid4())
    with error_context(f'Failed creating project "{name}": Failed adding database record'):
        _register_name(tx, name, id, 'This "projects" entry already exists')
    tx.put(PROJECTS, id, project)
    if project.has(PROFILES_FEATURE):
        _add_default_profile(tx, _new_default_profile(name))


def replace(tx: Tx, name: str, description: str, config: Mapping[str, str]) -> None:
    """Replace a project's description and configuration.

    Raises:
        Invalid: The configuration is invalid, or it changes a feature of a project that is not empty.
    """
    old = get_project(tx, name)
    new = msgspec.structs.replace(old, description=description, config=without_empty(config))
    if name == DEFAULT_PROJECT:  # Clients that replace the whole configuration omit these keys.
        features = {key: value for key, value in old.config.items() if key in (*FEATURES, NETWORKS_FEATURE)}
        new = msgspec.structs.replace(new, config=features | new.config)
    _check_config(new)
    if new == old:
        return
    _check_cluster_groups(tx, new)
    _check_pool_keys(tx, new.config.keys() - old.config.keys())
    if changed := [key for key in (*FEATURES, NETWORKS_FEATURE) if old.has(key) != new.has(key)]:
        if name == DEFAULT_PROJECT:
            raise Invalid("You can't change the features of the default project")
        verb = "enabled" if new.has(changed[0]) else "disabled"
        _check_empty(tx, name, f'Project feature "{changed[0]}" cannot be {verb} on non-empty projects')
    tx.put(PROJECTS, _id(tx, name), new)
    if PROFILES_FEATURE in changed:
        if new.has(PROFILES_FEATURE):
            _add_default_profile(tx, _new_default_profile(name))
        else:
            _remove_default_profile(tx, name)
    if name == DEFAULT_PROJECT:  # Its first record would otherwise look like a creation.
        tx.event("project-updated", lifecycle_events.url("projects", name))


def rename(tx: Tx, name: str, new: str) -> None:
    """Rename an empty project. It keeps its default profile."""
    if name == DEFAULT_PROJECT:
        raise Forbidden("The 'default' project cannot be renamed")
    check_name(new)
    project, id = get_project(tx, name), _id(tx, name)
    _register_name(tx, new, id, f'A project named "{new}" already exists')
    _check_empty(tx, name, "Only empty projects can be renamed")
    tx.release_name(KIND, name)
    tx.put(PROJECTS, id, msgspec.structs.replace(project, name=new))
    if profile := _remove_default_profile(tx, name):
        is_unedited = profile.description == _new_default_profile(name).description
        description = _new_default_profile(new).description if is_unedited else profile.description
        _add_default_profile(tx, msgspec.structs.replace(profile, project=new, description=description))


def remove(tx: Tx, name: str) -> None:
    """Delete an empty project and its default profile."""
    if name == DEFAULT_PROJECT:
        raise Forbidden("The 'default' project cannot be deleted")
    with error_context(f'Fetch project "{name}"'):
        id = _id(tx, name)
    _check_empty(tx, name, "Only empty projects can be removed")
    _remove_default_profile(tx, name)
    tx.release_name(KIND, name)
    tx.delete(PROJECTS, id)
    if tx.get(ALLOCATION_LOCKS, id) is not None:
        tx.delete(ALLOCATION_LOCKS, id)


def used_by(view: View, name: str) -> list[str]:
    """Return the URLs of a project's objects, including unfinished ones."""
    paths = [f"/1.0/instances/{instance}" for instance in _names(view, INSTANCES.kind, name)]
    paths += [f"/1.0/profiles/{quote(profile, safe='')}" for profile in _names(view, PROFILES.kind, name)]
    paths += [f"/1.0/placement-groups/{group}" for group in _names(view, PLACEMENT_GROUPS.kind, name)]
    paths += [f"/1.0/images/{id}" for id, image in view.all(IMAGES, image_group(name)) if image.phase == "created"]
    for collection, kind in (("networks", NETWORKS.kind), ("network-acls", ACLS.kind), ("registries", REGISTRIES.kind)):
        paths += [f"/1.0/{collection}/{quote(object_name, safe='')}" for object_name in _names(view, kind, name)]
    volumes = sorted(custom_volume_url(view, pool, volume) for pool, volume in custom_volumes(view, name))
    return [with_project(path, name) for path in paths] + volumes


def _names(view: View, kind: str, project: str) -> list[str]:
    return sorted(view.raw_records(NAMES.name, names_group(kind, project)))


def _check_empty(tx: Tx, name: str, refusal: str) -> None:
    """Raise Invalid, starting with `refusal`, if a project contains more than its default profile."""
    if left := [url for url in used_by(tx, name) if url != profile_url(name, DEFAULT_PROFILE)]:
        shown = ", ".join(url.partition("?")[0].removeprefix("/1.0/") for url in left[:5])
        more = f" and {len(left) - 5} more" if len(left) > 5 else ""
        raise Invalid(with_remedy(refusal, f"The project is not empty. First delete or move {shown}{more}"))


def _check_config(project: Project) -> None:
    try:
        PROJECT_KEYS.validate(project.config)
    except InvalidKey as error:
        raise Invalid(str(error)) from None


def _check_cluster_groups(tx: Tx, project: Project) -> None:
    for name in split_list(project.config.get(restrictions.CLUSTER_GROUPS, "")):
        if name != DEFAULT_GROUP and tx.get(CLUSTER_GROUPS, name) is None:
            raise Invalid(f'Invalid {restrictions.CLUSTER_GROUPS}: cluster group "{name}" does not exist')


def _check_pool_keys(tx: Tx, added: Iterable[str]) -> None:
    """Check the keys for single pools among those that a project gains. An older key may name a deleted pool."""
    for key in sorted(added):
        pool = key.removeprefix(limits.POOL_PREFIX)
        if pool != key and tx.find(POOLS.kind, pool) is None:
            raise Invalid(f'Invalid project configuration key "{key}": storage pool "{pool}" does not exist')


def _id(view: View, name: str) -> str:
    get_project(view, name)
    return str(project_id(view, name))


def _register_name(tx: Tx, name: str, id: str, taken: str) -> None:
    if find_project(tx, name) is not None:
        raise AlreadyExists(taken)
    tx.register_name(KIND, name, id)


def _new_default_profile(project: str) -> Profile:
    return Profile(name=DEFAULT_PROFILE, project=project, description=f"Default LXD profile for project {project}")


def _add_default_profile(tx: Tx, profile: Profile) -> None:
    id = str(uuid.uuid4())
    tx.register_name(PROFILES.kind, profile.name, id, project=profile.project)
    tx.put(PROFILES, id, profile)


def _remove_default_profile(tx: Tx, project: str) -> Profile | None:
    """Delete an empty project's default profile and return it, or return None if the project has no profiles."""
    if tx.find(PROFILES.kind, DEFAULT_PROFILE, project) is None:
        return None
    id, profile = tx.get_by_name(PROFILES, DEFAULT_PROFILE, project)
    tx.release_name(PROFILES.kind, DEFAULT_PROFILE, project)
    tx.delete(PROFILES, id)
    return profile
