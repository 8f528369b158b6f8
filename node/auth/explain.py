"""Explain why an identity has or lacks a permission. The answer uses the same grants that authorize requests."""

from collections.abc import Iterator

from lxdnode.node.auth import directory, entitlements, groups, trust
from lxdnode.node.auth.entities import Entity, check_entitlement, entity_of
from lxdnode.node.auth.grants import ADMIN, Entitlement, Grants
from lxdnode.node.auth.identity import Identity
from lxdnode.node.records.auth import PASSWORD, PROVIDER_GROUPS, IdentityRecord
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import names_of_ids
from lxdnode.node.store.tables import View


def explain(view: View, identity: Identity | None, entity: Entity, entitlement: str) -> tuple[bool, list[str]]:
    """Return whether an identity has an entitlement on an entity, and the reasons as sentences.

    A refusal does not reveal whether the entity exists.

    Raises:
        Invalid: The entity's type has no such entitlement.
    """
    check_entitlement(entity.type, entitlement)
    granted = trust.grants(view, identity)
    entry = directory.entry_of(view, identity)
    if granted is None:
        return False, [_why_untrusted(entry)]
    if entry is None:
        return True, ["Clients of the Unix socket, and those that Candid or the CA vouches for, have full access."]
    scope = (entity.project, view.find(INSTANCES.kind, entity.instance, entity.project) or "")
    actions = entitlements.ENTITLEMENTS[entity.type][entitlement].actions
    if not entitlements.has(granted, entity.type, entitlement, *scope):
        return False, [f'No group of the identity grants "{entitlement}" on {entity}.', *_memberships(view, entry)]
    # Viewing comes with every permission, so it explains nothing else.
    decisive = actions - {Entitlement.VIEW, Entitlement.VIEW_PROJECT} or actions
    sources = [
        (text, held) for text, held in _sources(view, entry) if any(held.allows(each, *scope) for each in decisive)
    ]
    sufficient = [text for text, held in sources if entitlements.has(held, entity.type, entitlement, *scope)]
    return True, sufficient or [text for text, _one in sources]


def _why_untrusted(entry: directory.KnownIdentity | None) -> str:
    if entry is None:
        return "The identity is no longer trusted."
    if entry.record.blocked:
        return "The identity is blocked, which overrides all its groups."
    if entry.token:
        return "The identity is pending: its trust token has not been used yet."
    if entry.method == PASSWORD:
        return "The account has yet to accept its invitation, or to set up the second factor that its roles need."
    return f"The identity comes from {entry.record.issuer}, which is not the provider in oidc.issuer."


def _certificate_sources(view: View, entry: directory.KnownIdentity) -> Iterator[tuple[str, Grants]]:
    if entry.certificate and not entry.certificate.restricted:
        yield "The certificate is not restricted, so it has full access.", ADMIN
    elif entry.certificate:
        for name in names_of_ids(view, entry.certificate.projects):
            text = f'The trust store makes the certificate an operator of project "{name}".'
            yield text, entitlements.operator_of(frozenset({name}))


def _sources(view: View, entry: directory.KnownIdentity) -> Iterator[tuple[str, Grants]]:
    """Yield each origin of an identity's access as a sentence, with what it grants."""
    yield from _certificate_sources(view, entry)
    for id, group in groups.effective_groups(view, entry.record).items():
        membership = _membership(view, entry.record, id, group.name)
        for permission in group.permissions:
            text = f'{membership} That group has "{permission.entitlement}" on {entity_of(view, permission)}.'
            yield text, groups.permission_grants(view, [permission])


def _memberships(view: View, entry: directory.KnownIdentity) -> Iterator[str]:
    yield from (text for text, _grants in _certificate_sources(view, entry))
    effective = groups.effective_groups(view, entry.record)
    yield from (_membership(view, entry.record, id, group.name) for id, group in effective.items())
    if not effective:
        yield "The identity is in no group."
    for name in entry.record.provider_groups:
        if not effective.keys() & _mapped(view, name):
            yield f'The provider\'s group "{name}" maps to no group.'


def _membership(view: View, record: IdentityRecord, id: str, name: str) -> str:
    ways = ["directly"] if id in record.groups else []
    ways += [
        f'through the provider\'s group "{provider_group}"'
        for provider_group in record.provider_groups
        if id in _mapped(view, provider_group)
    ]
    return f'The identity is in group "{name}" {" and ".join(ways)}.'


def _mapped(view: View, provider_group: str) -> list[str]:
    mapping = view.get(PROVIDER_GROUPS, provider_group)
    return mapping.groups if mapping else []
