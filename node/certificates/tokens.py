"""Trust tokens and join tokens, which let one client add its certificate, or one server join the cluster.

LXD keeps a token in the memory of the member that issued it, as an operation. Here it is a database record that the API
presents as an operation, so it works on every member and survives restarts. It is deleted in the transaction that adds
the certificate or completes the join, so it cannot be used twice.
"""

import base64
import secrets
import time
from typing import Any

import msgspec

from lxdnode.drivers.errors import with_remedy
from lxdnode.node.auth import accounts, logins
from lxdnode.node.auth.grants import ADMIN, Entitlement, Grants
from lxdnode.node.auth.identity import Identity, IdentityKind
from lxdnode.node.auth.trust import is_revoked
from lxdnode.node.errors import AlreadyExists, Forbidden, not_found
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members import db as member_db
from lxdnode.node.operations.operations import RUNNING, STATUSES
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.auth import CREDENTIALS, GROUPS, IDENTITIES, LOGINS
from lxdnode.node.records.certificates import JOIN_TOKENS, TOKEN_TABLES, TOKENS, Token
from lxdnode.node.records.members import STANDALONE
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.store.tables import Table, Tx, View


class _EncodedToken(msgspec.Struct):
    """The part of a token, as `lxc` prints it, that identifies it to the server."""

    secret: str


def secret_of(text: str) -> str | None:
    """Return the secret of a token in LXD's encoding (base64 of JSON), or None if `text` is not a token."""
    try:
        return msgspec.json.decode(base64.b64decode(text, validate=True), type=_EncodedToken).secret
    except (ValueError, msgspec.DecodeError, RecursionError):
        return None


def list_valid(view: View) -> dict[str, "TokenOperation"]:
    """Return the usable tokens by ID. A token is usable if it has not expired and could still be issued today."""
    return {
        id: TokenOperation(id, token, is_join=table is JOIN_TOKENS)
        for table in TOKEN_TABLES
        for id, token in view.all(table)
        if not _is_expired(token) and not _is_orphaned(view, token)
    }


def _is_expired(token: Token) -> bool:
    return 0 < token.expires_at <= time.time()


def _is_orphaned(view: View, token: Token) -> bool:
    needed = ADMIN if token.groups is None else Grants(frozenset({Entitlement.CREATE_IDENTITIES}))
    return is_revoked(view, Identity.parse(token.issuer, token.issuer_login), needed)


def issue(tx: Tx, id: str, token: Token, table: Table[Token] = TOKENS) -> None:
    """Store a new token, and delete those that can no longer be used."""
    for invalid in dict(tx.all(table)).keys() - list_valid(tx).keys():
        tx.delete(table, invalid)
    tx.put(table, id, token)


def issue_for_join(tx: Tx, id: str, token: Token) -> None:
    """Store a new join token in place of any other for the same member name.

    Raises:
        NodeError: The name is invalid or in use.
    """
    member_db.check_name(token.name)
    if any(member.name == token.name for member in member_db.members(tx)):
        raise AlreadyExists(f'The cluster already has a member named "{token.name}"')
    for other_id, other in list(tx.all(JOIN_TOKENS)):
        if other.name == token.name:
            tx.delete(JOIN_TOKENS, other_id)
    issue(tx, id, token, JOIN_TOKENS)
    tx.event("cluster-token-created", lifecycle_events.url("cluster", "members"))


def revoke_issued_by(tx: Tx, issuer: str) -> None:
    """Delete the tokens and invitations of an issuer, so that they stay invalid even if it is trusted again later."""
    logins.revoke_invitations(tx, issuer)
    for table in TOKEN_TABLES:
        for id, token in list(tx.all(table)):
            if token.issuer == issuer:
                tx.delete(table, id)


def revoke_with_logins(tx: Tx, issuer: str) -> None:
    """Delete the tokens and the browser logins of a client that is no longer trusted."""
    revoke_issued_by(tx, issuer)
    logins.revoke_all(tx, issuer)


def revoke_of_suspended_accounts(tx: Tx) -> None:
    """Delete the tokens and logins of accounts that are locked out because they lack a required second factor.

    An account is locked out when it is promoted, a project's restriction is lifted, or a setting becomes stricter. From
    then on, its user cannot even log out. The old logins must therefore be deleted before `tx` can give the account its
    access back.
    """
    tables = (IDENTITIES.name, GROUPS.name, PROJECTS.name, SETTINGS.name)
    if not any(table in tables for table, _group, _id in tx.written_keys):
        return
    before = tx.peek
    issuers = {login.author for _id, login in before.all(LOGINS)}
    issuers |= {token.issuer for table in TOKEN_TABLES for _id, token in before.all(table)}
    issuers |= {credentials.invitation.author for _id, credentials in before.all(CREDENTIALS) if credentials.invitation}
    for issuer in sorted(issuers):
        kind, _, id = issuer.partition(":")
        if kind == IdentityKind.PASSWORD and accounts.grants(before, id) is None:
            revoke_with_logins(tx, issuer)


def revoke(tx: Tx, id: str) -> None:
    """Delete a token, or raise NotFound if it has just been used or revoked."""
    table = next((table for table in TOKEN_TABLES if tx.get(table, id)), None)
    if table is None:
        raise not_found("Operation", id)
    tx.delete(table, id)


def redeem(tx: Tx, secret: str) -> Token:
    """Delete and return the trust token that has this secret.

    Raises:
        Forbidden: There is no such valid token.
    """
    id, token = find(tx, TOKENS, secret)
    tx.delete(TOKENS, id)
    return token


def claim(tx: Tx, secret: str, name: str, fingerprint: str) -> None:
    """Bind a join token to the key of a joining server, which can use it again if the join fails.

    Raises:
        Forbidden: There is no such valid token for this name and key.
    """
    id, token = find(tx, JOIN_TOKENS, secret)
    if token.claimed_by not in ("", fingerprint):
        raise Forbidden("not authorized: the token was already used by another server")
    if token.name != name:
        raise Forbidden(f'not authorized: the token is for the member name "{token.name}", not "{name}"')
    tx.put(JOIN_TOKENS, id, msgspec.structs.replace(token, claimed_by=fingerprint))


def find(view: View, table: Table[Token], secret: str) -> tuple[str, Token]:
    """Return the ID and record of the valid token that has this secret, or raise Forbidden."""
    for id, token in view.all(table):
        if secrets.compare_digest(token.secret.encode(), secret.encode()) and not _is_orphaned(view, token):
            if _is_expired(token):
                raise Forbidden(with_remedy("Token has expired", "Ask an administrator for a new one"))
            return id, token
    raise Forbidden("not authorized: the token is unknown, has expired, or was already used or revoked")


class TokenOperation(msgspec.Struct, frozen=True):
    """A token in the form of an LXD operation, which is how clients list and revoke it."""

    id: str
    token: Token
    status: int = RUNNING
    is_join: bool = False

    def without_secret(self) -> "TokenOperation":
        """Return the operation for a client that may see and revoke the token, but not use it."""
        return msgspec.structs.replace(self, token=msgspec.structs.replace(self.token, secret=""))

    def render(self) -> dict[str, Any]:
        """Return the operation as an LXD API object."""
        token = self.token
        metadata: dict[str, Any] = {
            "addresses": token.addresses,
            "fingerprint": token.fingerprint,
            "secret": token.secret,
        }
        if self.is_join:
            metadata["serverName"] = token.name
        else:
            metadata["request"] = {
                "name": token.name,
                "type": "client",
                "token": True,
                "restricted": token.restricted,
                "projects": sorted(token.projects),
            }
        if token.expires_at or self.is_join:  # `lxc` requires it in a join token.
            metadata["expiresAt"] = to_datetime(token.expires_at)
        return {
            "id": self.id,
            "class": "token",
            "description": "Cluster join token" if self.is_join else "Certificate add token",
            "created_at": to_datetime(token.created_at),
            "updated_at": to_datetime(token.created_at),
            "status": STATUSES[self.status],
            "status_code": self.status,
            "resources": None,
            "metadata": metadata,
            "may_cancel": self.status == RUNNING,
            "err": "",
            "location": STANDALONE,  # A token belongs to the whole cluster.
            **({"requestor": token.requestor} if token.requestor else {}),
        }
