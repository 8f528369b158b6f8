"""The server, projects and instances as the objects of permissions. The API names them by URL, the database by ID."""

import re
from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import quote, unquote

from lxdnode.node.auth.entitlements import ENTITLEMENTS, INSTANCE, PROJECT, SERVER
from lxdnode.node.errors import Invalid
from lxdnode.node.records.auth import GroupPermission
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import names_of_ids, project_id, project_names, project_not_found
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_URL = re.compile(r"/1\.0(?:/projects/([^/?]+)|/instances/([^/?]+)(?:\?project=([^&]+))?)?")


class Entity(NamedTuple):
    """The server, a project, or an instance in a project, by their names. It need not exist."""

    project: str = ""
    instance: str = ""

    @classmethod
    def parse(cls, url: str) -> "Entity":
        """Return the entity at an API URL, or raise Invalid."""
        if (match := _URL.fullmatch(url)) is None:
            raise Invalid(
                f'Invalid entity URL "{url}": use /1.0, /1.0/projects/NAME or /1.0/instances/NAME?project=PROJECT'
            )
        project, instance, owner = map(unquote, match.groups(""))
        return cls(owner or DEFAULT_PROJECT, instance) if instance else cls(project)

    @property
    def type(self) -> str:
        """The `entity_type` in the API."""
        return INSTANCE if self.instance else PROJECT if self.project else SERVER

    @property
    def url(self) -> str:
        """The entity's API URL. As in LXD, the URL of an instance names its project even if that is `default`."""
        project = quote(self.project, safe="")
        if self.instance:
            return f"/1.0/instances/{quote(self.instance, safe='')}?project={project}"
        return f"/1.0/projects/{project}" if project else "/1.0"

    def __str__(self) -> str:
        if self.instance:
            return f'instance "{self.instance}" in project "{self.project}"'
        return f'project "{self.project}"' if self.project else "the server"

    def find_id(self, view: View) -> str:
        """Return the entity's ID, which is "" for the server, or raise NotFound."""
        if not self.project:
            return ""
        if (id := project_id(view, self.project)) is None:
            raise project_not_found(self.project)
        return view.get_by_name(INSTANCES, self.instance, self.project)[0] if self.instance else id


def check_type(entity_type: str) -> None:
    """Raise Invalid unless entities of this type can have permissions."""
    if entity_type not in ENTITLEMENTS:
        raise Invalid(
            f'Entity type "{entity_type}" is not supported: use {", ".join(ENTITLEMENTS)}. '
            "Access to other objects is granted on their project"
        )


def check_entitlement(entity_type: str, name: str) -> None:
    """Raise Invalid unless an entity type has an entitlement of this name."""
    check_type(entity_type)
    if name not in (known := ENTITLEMENTS[entity_type]):
        raise Invalid(f'Entitlement "{name}" is not supported for entity type "{entity_type}": use {", ".join(known)}')


def resolve(view: View, entity_type: str, url: str, entitlement: str) -> GroupPermission:
    """Convert a permission from its form in the API to that in the database.

    Raises:
        Invalid: The arguments are not supported, or do not fit together.
        NotFound: The entity does not exist.
    """
    check_entitlement(entity_type, entitlement)
    entity = Entity.parse(url)
    if entity.type != entity_type:
        raise Invalid(f'The URL "{url}" has entity type "{entity.type}", not "{entity_type}"')
    return GroupPermission(entity_type=entity_type, entity=entity.find_id(view), entitlement=entitlement)


def entity_of(view: View, permission: GroupPermission) -> Entity | None:
    """Return the entity of a stored permission, or None if it is gone or only a newer version knows the permission."""
    if permission.entitlement not in ENTITLEMENTS.get(permission.entity_type, ()):
        return None
    if permission.entity_type == INSTANCE:
        instance = view.get(INSTANCES, permission.entity)
        return Entity(instance.project, instance.name) if instance else None
    if permission.entity_type == PROJECT:
        return next(map(Entity, names_of_ids(view, [permission.entity])), None)
    return Entity()


def list_all(view: View) -> Iterator[Entity]:
    """Yield the server, and each project followed by its instances."""
    yield Entity()
    for project in project_names(view):
        yield Entity(project)
        yield from (Entity(project, instance.name) for _id, instance in view.in_project(INSTANCES, project))
