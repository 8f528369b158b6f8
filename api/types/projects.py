"""Request and response types of /1.0/projects."""

import msgspec


class ProjectsPost(msgspec.Struct):
    """Request to create a project.

    Attributes:
        storage: The pool of a root disk for its default profile, or "" for none.
        network: The network of a NIC for its default profile, or "" for none.
    """

    name: str = ""
    description: str = ""
    config: dict[str, str] = {}
    storage: str = ""
    network: str = ""


class ProjectPut(msgspec.Struct):
    """Request to update a project. PATCH merges config by key and keeps omitted fields."""

    description: str | None = None
    config: dict[str, str] | None = None


class ProjectPost(msgspec.Struct):
    """Request to rename a project."""

    name: str = ""


class ProjectResource(msgspec.Struct, rename="pascal"):
    """The limit of a resource, or -1 if there is none, and the allocated amount. Sizes are in bytes."""

    limit: int
    usage: int


class ProjectState(msgspec.Struct):
    """The resources of a project, by the names of their `limits.*` keys without that prefix."""

    resources: dict[str, ProjectResource]


class Project(msgspec.Struct):
    """A project. `used_by` lists the URLs of its instances, profiles, images and custom volumes."""

    name: str
    description: str
    config: dict[str, str]
    used_by: list[str]
