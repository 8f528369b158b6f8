"""Check how a user's transaction changes access rights. A change may need a recent second-factor code, or a warning.

The checks look at the written records, so that they cover every API route, including routes that are added later.
"""

import time

from lxdnode.drivers.errors import with_remedy
from lxdnode.node.auth import directory, trust
from lxdnode.node.auth.groups import grants_of
from lxdnode.node.auth.identity import Caller, IdentityKind
from lxdnode.node.errors import Forbidden
from lxdnode.node.records import certificates
from lxdnode.node.records.auth import (
    CREDENTIALS,
    GROUPS,
    IDENTITIES,
    LOGINS,
    OIDC,
    PASSWORD,
    PROVIDER_GROUPS,
    Credentials,
    IdentityRecord,
    ProviderGroup,
)
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings import candid, keys, oidc
from lxdnode.node.store.tables import Tx, View

# The web UI recognizes these two messages.
CODE_NEEDED = "This change gives lasting access, so it needs a fresh code"
LAST_ADMINISTRATOR = "You are the last administrator, and this change would end your access"

STEP_DOWN_HEADER = "x-lxd-node-step-down"
"""Header with which the last administrator confirms giving up that role."""
_TRUST_SETTINGS = frozenset(
    {keys.PASSWORD, keys.TRUST_CA, keys.ORIGIN, keys.SECOND_FACTOR, keys.LOGIN_IDLE, keys.LOGIN_EXPIRY}
    | {keys.METRICS_AUTHENTICATION, *candid.KEYS, *oidc.TRUST_KEYS, oidc.TRUST_EMAIL}
)
_ROLE_TABLES = (IDENTITIES.name, GROUPS.name, PROVIDER_GROUPS.name, SETTINGS.name)


def check_transaction(tx: Tx, caller: Caller, *, may_step_down: bool) -> None:
    """Check the writes that a caller has made in `tx`. This affects only the logins of accounts and OIDC users.

    Raises:
        Forbidden: The change needs a fresh code, or would leave no administrator although `may_step_down` is false.
    """
    if not caller.session or caller.identity is None:
        return
    if caller.identity.kind not in (IdentityKind.PASSWORD, IdentityKind.OIDC):
        return
    written = list(tx.written_keys)
    if any(_gives_access(tx, *key) for key in written):
        require_fresh_code(tx, caller)
    changes_roles = any(table in _ROLE_TABLES for table, _group, _id in written)
    if changes_roles and caller.is_admin and not may_step_down and not _has_administrator(tx):
        remedy = f"Make another person an administrator first, or repeat the request with {STEP_DOWN_HEADER}: true"
        raise Forbidden(with_remedy(LAST_ADMINISTRATOR, remedy))


def require_fresh_code(view: View, caller: Caller) -> None:
    """Raise Forbidden if the caller has a second factor, but has not recently confirmed the login with a code."""
    if lacks_fresh_code(view, caller):
        remedy = "Send a code from your authenticator app to /1.0/logins/current/confirm, and repeat the request"
        raise Forbidden(with_remedy(CODE_NEEDED, remedy))


def lacks_fresh_code(view: View, caller: Caller) -> bool:
    """Return whether a caller is an account with a second factor, whose login has not been confirmed recently."""
    if caller.identity is None or caller.identity.kind is not IdentityKind.PASSWORD:
        return False
    before = view.peek if isinstance(view, Tx) else view  # The transaction may have deleted the caller's records.
    login = before.get(LOGINS, caller.session)
    has_second_factor = bool((before.get(CREDENTIALS, caller.identity.name) or Credentials()).totp_key)
    return has_second_factor and (login is None or login.confirmed_until <= time.time())


def _gives_access(tx: Tx, table: str, group: str, id: str) -> bool:
    """Return whether a write creates a credential or widens someone's rights. Taking access away needs no code."""
    if table == SETTINGS.name:
        return id in _TRUST_SETTINGS and tx.get(SETTINGS, id, group) != tx.peek.get(SETTINGS, id, group)
    if table in (certificates.TOKENS.name, certificates.JOIN_TOKENS.name):
        return tx.raw_record(table, group, id) is not None
    if table == certificates.METRICS_CERTIFICATES.name:
        return tx.raw_record(table, group, id) is not None and tx.peek.raw_record(table, group, id) is None
    if table == certificates.CERTIFICATES.name and (certificate := tx.get(certificates.CERTIFICATES, id)):
        old = tx.peek.get(certificates.CERTIFICATES, id)
        return old is None or (
            old.restricted and (not certificate.restricted or bool({*certificate.projects} - {*old.projects}))
        )
    if table == CREDENTIALS.name and (credentials := tx.get(CREDENTIALS, id)):
        return credentials.invitation is not None
    if table == IDENTITIES.name and (identity := tx.get(IDENTITIES, id, group)):
        before = tx.peek.get(IDENTITIES, id, group) or IdentityRecord()
        return bool({*identity.groups} - {*before.groups}) or (before.blocked and not identity.blocked)
    if table == GROUPS.name and (new_group := tx.get(GROUPS, id)):
        old_group = tx.peek.get(GROUPS, id)
        return bool({*new_group.permissions} - {*(old_group.permissions if old_group else ())})
    if table == PROVIDER_GROUPS.name and (mapping := tx.get(PROVIDER_GROUPS, id)):
        return bool({*mapping.groups} - {*(tx.peek.get(PROVIDER_GROUPS, id) or ProviderGroup()).groups})
    return False


def _has_administrator(view: View) -> bool:
    """Return whether a person can log in as an administrator. Certificates do not count: programs may hold them."""
    for entry in directory.list_all(view, PASSWORD):
        # An account that lacks a required second factor sets it up when it logs in.
        has_password = (view.get(CREDENTIALS, entry.id) or Credentials()).password_hash
        if has_password and not entry.record.blocked and grants_of(view, entry.record).is_admin:
            return True
    users = (trust.grants(view, entry.identity) for entry in directory.list_all(view, OIDC))
    return any(grants and grants.is_admin for grants in users)
