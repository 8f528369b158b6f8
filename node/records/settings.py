"""Database records of the server configuration. Each key has its own, so changes to different keys never conflict."""

from lxdnode.node.store.tables import Record, Table


class Setting(Record, frozen=True):
    """Value of one server setting, at `(settings, "cluster" or "member:NUMBER", KEY)`. Defaults are not stored."""

    value: str


SETTINGS = Table("settings", Setting)
CLUSTER = "cluster"
CLUSTER_EXTRA = "cluster-extra"
"""A second group of cluster-wide settings, which has `keys.EXTRA_KEYS`."""
SECRET_GROUP = "secrets"
"""The group of generated secrets, which clients can neither read nor set."""


def member_group(member: int) -> str:
    """Return the database group that holds a member's member-specific settings."""
    return f"member:{member}"
