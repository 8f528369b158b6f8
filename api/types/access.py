"""Request and response bodies of /1.0/auth."""

from datetime import datetime

import msgspec


class Permission(msgspec.Struct, frozen=True):
    """An entitlement on the server, project or instance at `url`."""

    entity_type: str = ""
    url: str = ""
    entitlement: str = ""


class PermissionInfo(Permission, frozen=True):
    """A permission, with the names of the groups that have it."""

    groups: list[str] = []


class Identity(msgspec.Struct, frozen=True):
    """An OIDC user, an account or a client certificate. The fields after `tls_certificate` are not in LXD."""

    authentication_method: str
    type: str
    id: str
    name: str
    groups: list[str]
    tls_certificate: str = ""
    email: str = ""
    issuer: str = ""
    subject: str = ""
    identity_provider_groups: list[str] = []
    blocked: bool = False
    has_second_factor: bool = False


class Access(msgspec.Struct, frozen=True):
    """The single entitlements that an identity has, with roles and inheritance resolved.

    Attributes:
        admin: Everything is allowed, and the other fields are empty.
        projects: The entitlements on each visible project.
        instances: By project, the entitlements on all its instances under `*`, and on single ones under their names.
    """

    admin: bool = False
    server: list[str] = []
    projects: dict[str, list[str]] = {}
    instances: dict[str, dict[str, list[str]]] = {}


class IdentityInfo(Identity, frozen=True):
    """The caller's identity, with what follows from its groups. The fields from `access` on are not in LXD.

    Attributes:
        needs_second_factor: The caller is an account that must not remove its second factor.
        recovery_codes: The number of the account's unused recovery codes.
    """

    effective_groups: list[str] = []
    effective_permissions: list[Permission] = []
    fine_grained: bool = False
    access: Access = Access()
    needs_second_factor: bool = False
    recovery_codes: int = 0


class IdentityPut(msgspec.Struct, frozen=True):
    """The editable fields of an identity. Without `blocked` or `tls_certificate` (PEM), they stay as they are."""

    groups: list[str] = []
    tls_certificate: str = ""
    blocked: bool | None = None


class IdentitiesTlsPost(msgspec.Struct, frozen=True):
    """A new TLS identity, given its `certificate` or pending with a `token`, or the `trust_token` of a pending one."""

    name: str = ""
    certificate: str = ""
    token: bool = False
    trust_token: str = ""
    groups: list[str] = []


class IdentityToken(msgspec.Struct, frozen=True):
    """The trust token of a pending identity. Clients take it as base64 of this JSON object."""

    client_name: str
    fingerprint: str
    addresses: list[str]
    secret: str
    expires_at: datetime
    type: str


class GroupPut(msgspec.Struct, frozen=True):
    """The editable fields of a group."""

    description: str = ""
    permissions: list[Permission] = []


class GroupsPost(GroupPut, frozen=True):
    """A new group."""

    name: str = ""


class Group(GroupsPost, frozen=True):
    """A group, with the IDs of its identities by authentication method."""

    identities: dict[str, list[str]] = {}
    identity_provider_groups: list[str] = []


class GroupPost(msgspec.Struct, frozen=True):
    """The new name of a group, or of a group of the identity provider."""

    name: str = ""


class ProviderGroupPut(msgspec.Struct, frozen=True):
    """The groups that a group of the identity provider maps to."""

    groups: list[str] = []


class ProviderGroup(ProviderGroupPut, frozen=True):
    """A group of the identity provider."""

    name: str = ""


class Explanation(msgspec.Struct, frozen=True):
    """Whether an identity has a permission, and why, in sentences."""

    allowed: bool
    reasons: list[str]
