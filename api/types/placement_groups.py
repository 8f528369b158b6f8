"""Request and response types of placement groups."""

import msgspec


class PlacementGroupPut(msgspec.Struct):
    """The writable fields of a placement group. PATCH keeps the description if it is null."""

    description: str | None = None
    config: dict[str, str] = {}


class PlacementGroupsPost(PlacementGroupPut):
    """Request body to create a placement group."""

    name: str = ""


class PlacementGroupPost(msgspec.Struct):
    """Request body to rename a placement group."""

    name: str = ""


class PlacementGroup(msgspec.Struct):
    """A placement group. `used_by` has the URLs of its instances and profiles."""

    name: str
    description: str
    config: dict[str, str]
    project: str
    used_by: list[str]
