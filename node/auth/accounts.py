"""Accounts: people who log in to the web UI with a password, and optionally with a TOTP code as a second factor.

An account is an identity like any other, and gets its roles through groups. Only the account's owner knows the
password, which is set through an invitation. The web UI generates the TOTP key, so that no response contains the key.

The functions that hash a password take a tenth of a second and 64 MiB. `PasswordLogins` calls them in worker threads.
"""

import base64
import binascii
import hmac
import os
import re
import secrets
import time
import unicodedata
from contextlib import suppress

import msgspec
from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth import logins
from lxdnode.node.auth.grants import Grants
from lxdnode.node.auth.groups import grants_of
from lxdnode.node.auth.identity import Caller, IdentityKind
from lxdnode.node.auth.root_access import amounts_to_root
from lxdnode.node.errors import AlreadyExists, Invalid
from lxdnode.node.records.auth import CREDENTIALS, IDENTITIES, PASSWORD, Credentials, IdentityRecord, Invitation
from lxdnode.node.settings.keys import SECOND_FACTOR
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View

INVITATION_LIFETIME = 3 * 86400.0
"""Seconds for which an invitation can be used."""
SUSPICIOUS_WRONG_CODES = 5
"""The number of wrong second-factor codes that raises a warning. The warning stays until the password changes."""
_NAME = re.compile(r"[a-z0-9][a-z0-9._@+-]{0,99}")
_TOTP_STEP = 30
_MIN_KEY_SIZE = 16
"""Bytes of a TOTP key, from RFC 4226."""
_MAX_KEY_SIZE = 64
_RECOVERY_CODES = 10


def author_of(id: str) -> str:
    """Return the string that identifies the account `id` in the history and other records (its `Caller.author`)."""
    return f"{IdentityKind.PASSWORD}:{id}"


def find(view: View, name: str) -> str | None:
    """Return the ID of the account with this name, ignoring upper and lower case, or None."""
    return next((id for id, record in view.all(IDENTITIES, PASSWORD) if record.name == name.lower()), None)


def create(tx: Tx, name: str) -> str:
    """Create an account without access or a password, and return its ID. Raises Invalid or AlreadyExists."""
    if not _NAME.fullmatch(name.lower()):
        raise Invalid(f'Invalid account name "{name[:100]}": use up to 100 letters, digits and characters of ._@+-')
    if find(tx, name):
        command = shell_command("lxd-node auth reset", name)
        raise AlreadyExists(f'Account "{name}" already exists. For a new invitation, run "{command}"')
    id = secrets.token_hex(16)
    tx.put(IDENTITIES, id, IdentityRecord(name=name.lower()), PASSWORD)
    return id


def invite(tx: Tx, id: str, secret: str, inviter: Caller) -> Invitation:
    """Replace an account's password and second factor with an invitation, whose token is `ID.SECRET`."""
    expires_at = inviter.limit_expiry(time.time() + INVITATION_LIFETIME)
    invitation = Invitation(logins.hash_of(f"{id}.{secret}"), expires_at, inviter.author, inviter.login)
    tx.put(CREDENTIALS, id, Credentials(invitation=invitation))
    return invitation


def invitation_of(view: View, token: str) -> Invitation | None:
    """Return the invitation that `token` belongs to, or None if there is none or it has been used or has expired."""
    invitation = (view.get(CREDENTIALS, logins.id_of(token)) or Credentials()).invitation
    is_valid = invitation is not None and hmac.compare_digest(invitation.secret_hash, logins.hash_of(token))
    return invitation if invitation and is_valid and invitation.expires_at > time.time() else None


def delete(tx: Tx, id: str) -> None:
    """Delete an account with its credentials."""
    tx.delete(IDENTITIES, id, PASSWORD)
    tx.delete(CREDENTIALS, id)


def needs_second_factor(view: View, record: IdentityRecord) -> bool:
    """Return whether an account must have a second factor, given its present roles and the projects' restrictions."""
    rule = value_of(view, 0, SECOND_FACTOR)
    return rule == "all" or (rule == "admins" and amounts_to_root(view, grants_of(view, record)))


def grants(view: View, id: str) -> Grants | None:
    """Return what an account may do, or None if it is blocked, has no password, or lacks a required second factor."""
    record = view.get(IDENTITIES, id, PASSWORD)
    credentials = view.get(CREDENTIALS, id)
    if record is None or record.blocked or credentials is None or not credentials.password_hash:
        return None
    return grants_of(view, record) if credentials.totp_key or not needs_second_factor(view, record) else None


# Passwords


def _encode(password: str) -> bytes:
    return unicodedata.normalize("NFKC", password).encode(errors="replace")  # Keyboards compose accents differently.


def hash_password(password: str) -> str:
    """Return the Argon2id hash of a password in PHC format.

    The hash uses the second recommended parameter set of RFC 9106, with a single thread.
    """
    argon2 = Argon2id(salt=os.urandom(16), length=32, iterations=3, lanes=1, memory_cost=64 * 1024)
    return argon2.derive_phc_encoded(_encode(password))


def is_password(password: str, password_hash: str) -> bool:
    """Return whether a password matches a hash. An empty hash matches nothing, but takes just as long to check."""
    if not password_hash:
        hash_password(password)
        return False
    with suppress(InvalidKey):
        Argon2id.verify_phc_encoded(_encode(password), password_hash)
        return True
    return False


# The second factor


def step_of(totp_key: str, code: str, now: float) -> int:
    """Return the TOTP time step in which `code` is valid, or 0 if that is not within one step of the Unix time `now`.

    Raises:
        Invalid: `totp_key` is not the base32 form of a key.
    """
    try:
        key = base64.b32decode(totp_key)
    except (binascii.Error, ValueError):
        key = b""
    if not _MIN_KEY_SIZE <= len(key) <= _MAX_KEY_SIZE:
        raise Invalid(f'"totp_key" must be {_MIN_KEY_SIZE} to {_MAX_KEY_SIZE} random bytes in base32')
    totp = TOTP(key, 6, SHA1(), _TOTP_STEP)  # The only parameters that all apps support.
    given = code.replace(" ", "").encode(errors="replace")
    present = int(now) // _TOTP_STEP
    steps = (present + 1, present, present - 1)
    return next((step for step in steps if hmac.compare_digest(totp.generate(step * _TOTP_STEP), given)), 0)


def with_second_factor(credentials: Credentials, totp_key: str, code: str) -> Credentials:
    """Return credentials with a new TOTP key. Raises Invalid unless `code` proves that the user's app has the key."""
    step = step_of(totp_key, code, time.time())
    if not step:
        raise Invalid(
            "The code is wrong. Enter the code that your authenticator app shows now, and check the clocks of your "
            "device and the server"
        )
    return msgspec.structs.replace(credentials, totp_key=totp_key, last_step=step)


def new_recovery_codes() -> list[str]:
    """Generate a set of recovery codes. Each code has 20 digits, so that a phone's numeric keypad can type it."""
    return ["-".join(f"{secrets.randbelow(10**5):05}" for _ in range(4)) for _ in range(_RECOVERY_CODES)]


def recovery_hash(code: str) -> str:
    """Return the hash to store for a recovery code. Separators between the digits are ignored."""
    return logins.hash_of(code.replace("-", "").replace(" ", ""))


def use_code(credentials: Credentials, code: str, now: float) -> Credentials | None:
    """Return credentials in which a TOTP code or a recovery code is marked as used, or None if the code is invalid."""
    count = credentials.wrong_codes if credentials.wrong_codes >= SUSPICIOUS_WRONG_CODES else 0
    step = step_of(credentials.totp_key, code, now)
    if step > credentials.last_step:
        return msgspec.structs.replace(credentials, last_step=step, wrong_codes=count)
    unused = [stored for stored in credentials.recovery_hashes if not hmac.compare_digest(stored, recovery_hash(code))]
    if unused != credentials.recovery_hashes:
        return msgspec.structs.replace(credentials, recovery_hashes=unused, wrong_codes=count)
    return None


def count_wrong_code(tx: Tx, id: str, code: str) -> None:
    """Count a wrong second-factor code against an account, so that repeated guesses raise a warning.

    A correct code that was refused only because it had already been used is not counted.
    """
    credentials = tx.get(CREDENTIALS, id)
    if credentials is None or not credentials.totp_key or credentials.wrong_codes >= SUSPICIOUS_WRONG_CODES:
        return
    if not step_of(credentials.totp_key, code, time.time()):
        tx.put(CREDENTIALS, id, msgspec.structs.replace(credentials, wrong_codes=credentials.wrong_codes + 1))
