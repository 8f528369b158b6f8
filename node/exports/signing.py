"""The cluster's secret key for signing exported backups.

A valid signature shows that this cluster wrote the backup, so its configuration needs no further trust.

The HMAC covers the uncompressed tarball. Rejected: signing only the configuration, which would let an attacker put
other files into a privileged container. Rejected: storing the digests of exports, which grow without bound.
"""

import secrets

from lxdnode.node.records.settings import SECRET_GROUP, SETTINGS, Setting
from lxdnode.node.settings.keys import BACKUP_SIGNING_KEY
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx, View


def get_key(view: View) -> bytes | None:
    """Return the backup signing key, or None if the cluster has never created a backup."""
    setting = view.get(SETTINGS, BACKUP_SIGNING_KEY, SECRET_GROUP)
    return bytes.fromhex(setting.value) if setting else None


async def ensure_key(store: Store) -> bytes:
    """Return the backup signing key, creating it if necessary.

    Raises:
        Unavailable: There is no key yet, and no quorum.
    """
    if key := get_key(store.view()):
        return key
    return await store.transact(_create_key, requestor=f"member:{store.member}", request="create backup signing key")


def _create_key(tx: Tx) -> bytes:
    key = get_key(tx)
    if key is None:
        key = secrets.token_bytes(32)
        tx.put(SETTINGS, BACKUP_SIGNING_KEY, Setting(value=key.hex()), SECRET_GROUP)
    return key
