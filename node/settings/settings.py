"""Read a member's effective server configuration from the local database."""

from lxdnode.drivers.config import Key, is_true
from lxdnode.node.records.projects import project_setting
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, member_group
from lxdnode.node.settings.keys import ADDRESS, CLUSTER_ADDRESS, EXTRA_KEYS, METRICS_ADDRESS, SERVER_KEYS
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View


def effective(view: View, member: int) -> dict[str, str]:
    """Return a member's non-default settings, both cluster-wide and member-specific."""
    groups = (CLUSTER, CLUSTER_EXTRA, member_group(member))
    return {name: setting.value for group in groups for name, setting in view.all(SETTINGS, group)}


def group_of(key: Key, member: int) -> str:
    """Return the database group that holds a member's value of a server configuration key."""
    if key.member:
        return member_group(member)
    return CLUSTER_EXTRA if key.name in EXTRA_KEYS else CLUSTER


def value_of(view: View, member: int, name: str) -> str:
    """Return the value of a server configuration key for a member, or its default."""
    key = SERVER_KEYS.find(name)
    assert key is not None, name
    setting = view.get(SETTINGS, name, group_of(key, member))
    return setting.value if setting else key.default


class Settings:
    """Read-only access to this member's effective server configuration."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def get(self, name: str) -> str:
        """Return the value of a server configuration key, or its default."""
        return value_of(self._store.view(), self._store.member, name)

    def in_project(self, project: str, name: str) -> str:
        """Return the value of a server configuration key, unless the project overrides it."""
        return project_setting(self._store.view(), project, name) or self.get(name)

    def number(self, name: str) -> int:
        """Return the value of a server configuration key as an integer."""
        return int(self.get(name))

    def flag(self, name: str) -> bool:
        """Return the value of a server configuration key as a boolean."""
        return is_true(self.get(name))

    def addresses(self) -> dict[str, str]:
        """Return this member's API, cluster and metrics addresses, where set."""
        return {
            name: value for name, value in self.all().items() if name in (ADDRESS, CLUSTER_ADDRESS, METRICS_ADDRESS)
        }

    def all(self) -> dict[str, str]:
        """Return all of this member's server settings that differ from their defaults."""
        return effective(self._store.view(), self._store.member)
