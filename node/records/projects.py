"""Database records of projects, and the names and URLs of the objects in them.

Objects refer to their project by name, which is why only an empty project can be renamed.
"""

from collections.abc import Iterable
from urllib.parse import parse_qsl, quote

from lxdnode.drivers.config import is_true
from lxdnode.node.errors import NodeError, NotFound, not_found
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Marker, Record, Table, View, names_group


class Project(Record, frozen=True):
    """Database record of a project, keyed by project ID."""

    name: str
    description: str = ""
    config: dict[str, str] = {}

    def has(self, feature: str) -> bool:
        """Return whether the project has its own objects of the type that a `features.*` key names."""
        return is_true(self.config.get(feature))


class HeldAllocation(Record, frozen=True):
    """Database record of an instance's old limits, which still count towards its project, keyed by instance ID.

    The record exists while lower limits are saved, but are not known to be in effect.

    Attributes:
        amounts: The previous amount by project key, such as bytes for `limits.memory`.
    """

    amounts: dict[str, int] = {}


KIND = "project"
PROJECTS = Table("projects", Project, KIND)
ALLOCATION_LOCKS = Table("allocation-locks", Marker)
"""One record per project ID. Transactions that allocate from a limit write it, so that concurrent ones conflict."""
HELD_ALLOCATIONS = Table("held-allocations", HeldAllocation)

IMAGES_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE = "features.images", "features.profiles", "features.storage.volumes"
NETWORKS_FEATURE = "features.networks"

UNEDITED_DEFAULT = Project(
    name=DEFAULT_PROJECT,
    description="Default LXD project",
    config=dict.fromkeys((IMAGES_FEATURE, NETWORKS_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE), "true"),
)
"""The default project has no record until it is edited, so that databases without projects need no conversion."""


def project_id(view: View, name: str) -> str | None:
    """Return the ID of the project with this name, or None."""
    return DEFAULT_PROJECT if name == DEFAULT_PROJECT else view.find(KIND, name)


def names_of_ids(view: View, ids: Iterable[str]) -> list[str]:
    """Return the sorted current names of the projects with these IDs, omitting those that have been deleted."""
    projects = (UNEDITED_DEFAULT if id == DEFAULT_PROJECT else view.get(PROJECTS, id) for id in ids)
    return sorted(project.name for project in projects if project is not None)


def find_project(view: View, name: str) -> Project | None:
    """Return the project with this name, or None."""
    id = project_id(view, name)
    return None if id is None else view.get(PROJECTS, id) or UNEDITED_DEFAULT


def get_project(view: View, name: str) -> Project:
    """Return the project with this name.

    Raises:
        NotFound: There is no such project.
    """
    if (project := find_project(view, name)) is None:
        raise project_not_found(name)
    return project


def project_not_found(name: str) -> NotFound:
    """Return the error for a project that does not exist."""
    return not_found("Project", name)


def project_names(view: View) -> list[str]:
    """Return the sorted names of all projects."""
    return sorted([DEFAULT_PROJECT, *view.raw_records(NAMES.name, names_group(KIND))])


def effective_project(view: View, name: str, feature: str) -> str:
    """Return the project whose images, profiles or volumes (by `feature`) the project `name` uses.

    A project that does not exist inherits nothing, so it looks like an empty one.
    """
    project = None if name == DEFAULT_PROJECT else find_project(view, name)
    return name if project is None or project.has(feature) else DEFAULT_PROJECT


def check_has_feature(view: View, name: str, feature: str) -> None:
    """Check that a project can hold a new image, profile or volume. Call this in the transaction that adds it.

    Raises:
        NodeError: The project was deleted, or lost the feature, since the request began.
    """
    if not get_project(view, name).has(feature):
        raise NodeError(f'"{feature}" of project "{name}" was disabled during the request: try again')


def project_setting(view: View, name: str, key: str) -> str:
    """Return a project's override of a server configuration key, or "" if it has none."""
    project = find_project(view, name)
    return project.config.get(key, "") if project else ""


def qualify(project: str, name: str) -> str:
    """Return the cluster-wide unique name of a project's instance: `PROJECT_NAME`, or NAME in the default project.

    This is the instance's name on the host, as in LXD. Neither part can contain an underscore.
    """
    return name if project == DEFAULT_PROJECT else f"{project}_{name}"


def explicit_project(project: str) -> str:
    """Return the value of `--project` for a suggested command, or "" for the default project, which needs none."""
    return "" if project == DEFAULT_PROJECT else project


def split_qualified(qualified: str) -> tuple[str, str]:
    """Split an instance's cluster-wide name (`PROJECT_NAME`) into (project, name). `/SNAPSHOT` may follow the name."""
    project, separator, name = qualified.partition("_")
    if not separator or "/" in project or project in ("", DEFAULT_PROJECT):
        return DEFAULT_PROJECT, qualified
    return project, name


def with_project(url: str, project: str) -> str:
    """Return an object's API URL with the `project` parameter, which is omitted for the default project."""
    return url if project == DEFAULT_PROJECT else f"{url}?project={quote(project, safe='')}"


def project_of_url(url: str) -> str:
    """Return the project of the object at an API URL. Global objects count as part of the default project."""
    path, _, query = url.partition("?")
    if path.startswith("/1.0/projects/"):
        return path.split("/")[3]
    return dict(parse_qsl(query)).get("project") or DEFAULT_PROJECT


def instance_url(project: str, name: str) -> str:
    """Return the URL of an instance or `INSTANCE/SNAPSHOT` for a `used_by` list."""
    instance, _, snapshot = name.partition("/")
    path = f"/1.0/instances/{instance}"
    return with_project(path + (f"/snapshots/{quote(snapshot, safe='')}" if snapshot else ""), project)


def profile_url(project: str, name: str) -> str:
    """Return the API URL of a profile."""
    return with_project(f"/1.0/profiles/{quote(name, safe='')}", project)
