"""The profiles that an image gives to an instance that is created without any (API extension `image_profiles`).

Projects that share an image but not their profiles each have their own list. A list holds profile IDs, so renaming or
deleting a profile writes no image. The default profile is listed by name, because renaming its project changes its ID.
"""

from collections.abc import Sequence

import msgspec

from lxdnode.node.errors import Invalid
from lxdnode.node.images import db
from lxdnode.node.records.images import IMAGES, Image, image_group
from lxdnode.node.records.profiles import DEFAULT, PROFILES
from lxdnode.node.records.projects import (
    IMAGES_FEATURE,
    PROFILES_FEATURE,
    effective_project,
    names_of_ids,
    project_id,
    project_not_found,
)
from lxdnode.node.store.tables import Tx, View


def names(view: View, project: str, image: Image) -> list[str]:
    """Return the names of the profiles that an image gives to an instance in `project`, in order."""
    owner_id = project_id(view, effective_project(view, project, PROFILES_FEATURE))
    listed = []
    for id in image.profiles.get(owner_id or "", [DEFAULT]):
        if id == DEFAULT:
            listed.append(DEFAULT)
        elif (profile := view.get(PROFILES, id)) is not None:
            listed.append(profile.name)
    return listed


def replace(tx: Tx, project: str, prefix: str, profiles: Sequence[str]) -> None:
    """Set the profiles that an image gives to the instances in `project`.

    Raises:
        Invalid: A profile does not exist or is listed twice, or some members would ignore the list.
        NotFound: The image does not exist.
    """
    image_project = effective_project(tx, project, IMAGES_FEATURE)
    fingerprint, image = db.find(tx, image_project, prefix)
    if list(profiles) == names(tx, project, image):
        return
    owner = effective_project(tx, project, PROFILES_FEATURE)
    if (owner_id := project_id(tx, owner)) is None:
        raise project_not_found(owner)
    ids = find_ids(tx, project, profiles)
    of_existing_projects = {id: listed for id, listed in image.profiles.items() if names_of_ids(tx, [id])}
    changed = msgspec.structs.replace(image, profiles=of_existing_projects | {owner_id: ids})
    db.check_size(changed)
    tx.put(IMAGES, fingerprint, changed, image_group(image_project))


def find_ids(view: View, project: str, profiles: Sequence[str]) -> list[str]:
    """Convert profile names to the list that an image stores. Raises Invalid for a missing or repeated profile."""
    owner = effective_project(view, project, PROFILES_FEATURE)
    ids: list[str] = []
    for name in profiles:
        if (id := DEFAULT if name == DEFAULT else view.find(PROFILES.kind, name, owner)) is None:
            raise Invalid(f"Profile '{name}' doesn't exist")
        if id in ids:
            raise Invalid(f"Profile '{name}' is listed more than once")
        ids.append(id)
    return ids
