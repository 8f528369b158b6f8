"""Request and response bodies for the common roles."""

import msgspec


class Role(msgspec.Struct, frozen=True):
    """A common role. Its `name` is an entitlement of its `entity_type`."""

    name: str
    entity_type: str
    title: str
    description: str


class GrantPost(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A role on the `instance`, else the `project`, else the server. A misspelt field is refused: it would widen it.

    It is for either an `identity`, as METHOD/NAME_OR_ID, or a `provider_group`.
    """

    role: str = ""
    project: str = ""
    instance: str = ""
    identity: str = ""
    provider_group: str = ""


class Grant(GrantPost, frozen=True):
    """A role with the `name` of its holder. One that comes from a `group` cannot be revoked by itself."""

    name: str = ""
    description: str = ""
    group: str = ""


class GrantResult(msgspec.Struct, frozen=True):
    """The role that was granted or revoked, in words, and why that may not have the intended effect."""

    description: str
    warnings: list[str]
