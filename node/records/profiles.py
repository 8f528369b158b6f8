"""Database records of profiles. Devices refer to pools and networks by name, as clients write them."""

from lxdnode.node.store.tables import DEFAULT_PROJECT, Record, Table


class Profile(Record, frozen=True):
    """Database record of a profile, keyed by profile ID."""

    name: str
    project: str = DEFAULT_PROJECT
    description: str = ""
    config: dict[str, str] = {}
    devices: dict[str, dict[str, str]] = {}


KIND = "profile"
PROFILES = Table("profiles", Profile, KIND)
DEFAULT = "default"
