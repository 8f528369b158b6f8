"""Request and response types of /1.0/profiles."""

import msgspec

from lxdnode.api.types.bounds import Name

Devices = dict[str, dict[str, str]]


class ProfilesPost(msgspec.Struct):
    """Request to create a profile."""

    name: Name = ""
    description: str = ""
    config: dict[str, str] = {}
    devices: Devices = {}


class ProfilePut(msgspec.Struct):
    """Request to update a profile. PATCH merges config by key and devices by name, and keeps omitted fields."""

    description: str | None = None
    config: dict[str, str] | None = None
    devices: Devices | None = None


class ProfilePost(msgspec.Struct):
    """Request to rename a profile."""

    name: Name = ""


class Profile(msgspec.Struct):
    """A profile. `used_by` lists the URLs of the instances that use it."""

    name: str
    description: str
    config: dict[str, str]
    devices: Devices
    used_by: list[str]
    project: str
