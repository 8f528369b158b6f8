"""Read a member's effective server configuration from the local database."""

from lxdnode.drivers.config import is_true
from lxdnode.node.settings.keys import ADDRESS, CLUSTER_ADDRESS, SERVER_KEYS
from lxdnode.node.settings.records import CLUSTER, SETTINGS, member_group
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View


def effective(view: View, member: int) -> dict[str, str]:
    """Return a member's non-default settings, both cluster-wide and member-specific."""
    shared = {name: setting.value for name, setting in view.all(SETTINGS, CLUSTER)}
    own = {name: setting.value for name, setting in view.all(SETTINGS, member_group(member))}
    return shared | own


def value_of(view: View, member: int, name: str) -> str:
    """Return the value of a server configuration key for a member, or its default."""
    key = SERVER_KEYS.find(name)
    assert key is not None, name
    setting = view.get(SETTINGS, name, member_group(member) if key.member else CLUSTER)
    return setting.value if setting else key.default


class Settings:
    """Read-only access to this member's effective server configuration."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def get(self, name: str) -> str:
        """Return the value of a server configuration key, or its default."""
        return value_of(self._store.view(), self._store.member, name)

    def number(self, name: str) -> int:
        """Return the value of a server configuration key as an integer."""
        return int(self.get(name))

    def flag(self, name: str) -> bool:
        """Return the value of a server configuration key as a boolean."""
        return is_true(self.get(name))

    def addresses(self) -> dict[str, str]:
        """Return this member's `core.https_address` and `cluster.https_address` settings, where set."""
        return {name: value for name, value in self.all().items() if name in (ADDRESS, CLUSTER_ADDRESS)}

    def all(self) -> dict[str, str]:
        """Return all of this member's server settings that differ from their defaults."""
        return effective(self._store.view(), self._store.member)
