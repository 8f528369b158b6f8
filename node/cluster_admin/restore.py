"""Adapt the records of a database backup to the server on which the backup is restored.

See node/DESIGN.md, "Restoring a backup".
"""

import socket
from contextlib import suppress

import msgspec
import psutil
import trio

from lxdnode.node.auth import directory, logins
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers, drop_in_progress
from lxdnode.node.cluster_admin.restore_pools import RestoredPools
from lxdnode.node.errors import Invalid
from lxdnode.node.failover import db as failover_db
from lxdnode.node.images import db as image_db
from lxdnode.node.images.files import files_of
from lxdnode.node.members import db as member_db
from lxdnode.node.networks.external import db as external_db
from lxdnode.node.projects import trash
from lxdnode.node.reconcile.per_member_db import required_for_join
from lxdnode.node.records.auth import (
    CREDENTIALS,
    GROUPS,
    IDENTITIES,
    PROVIDER_GROUPS,
    TLS,
    IdentityRecord,
    ProviderGroup,
)
from lxdnode.node.records.certificates import TABLES as CERTIFICATE_TABLES
from lxdnode.node.records.certificates import TOKEN_TABLES
from lxdnode.node.records.failover import DIVERGED, REPLICAS
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import (
    CLUSTER_GROUPS,
    DEFAULT_GROUP,
    KIND,
    MEMBER_SETTINGS,
    MEMBERS,
    Member,
    MemberSettings,
    is_witness,
)
from lxdnode.node.records.networks import NETWORKS, NOUN
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SECRET_GROUP, SETTINGS, Setting, member_group
from lxdnode.node.records.storage import VOLUMES
from lxdnode.node.records.trash import CONTENTS, TRASH
from lxdnode.node.settings import candid, oidc
from lxdnode.node.settings.db import advertised_address
from lxdnode.node.settings.keys import (
    ADDRESS,
    ADDRESS_KEYS,
    BACKUP_SIGNING_KEY,
    DAEMON_STORAGE,
    METRICS_AUTHENTICATION,
    ORIGIN,
    PASSWORD,
    SECOND_FACTOR,
    TRUST_CA,
)
from lxdnode.node.settings.settings import effective
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.recovery import Contents


class RestoredDatabase:
    """The first transaction of a restored database, which `adapt` builds.

    Attributes:
        tx: The transaction, on top of the backup.
        member: This server's ID in the restored database.
        is_new_member: The backup does not know this server.
        is_same_cluster: The server's current database is a state of the backup's cluster.
    """

    def __init__(self, node: Node, resources: ResourceManagers, contents: Contents) -> None:
        self._node = node
        self._resources = resources
        self._backup = View(contents.state)
        self._present = node.store.view()
        self.tx = Tx(contents.state)
        self.is_same_cluster = contents.identity.cluster == node.log.identity.cluster
        self.member = self._identify()
        self.is_new_member = all(member.number != self.member for member in member_db.members(self._backup))
        self.pools = RestoredPools(node, self._backup, self.member, self.is_same_cluster)

    def _identify(self) -> int:
        """Return this server's member ID. An ID from another database means nothing, so the server's key decides."""
        if self.is_same_cluster:
            return self._node.member
        for member in member_db.members(self._backup):
            if self._node.client_keypair.fingerprint in (member.fingerprint, member.next_fingerprint):
                return member.number
        return 1 + max(member.number for _id, member in self._backup.all(MEMBERS))

    async def adapt(self) -> None:
        """Make this server the only member in `tx`, and leave only the objects whose data this host has.

        Raises:
            Invalid: The backup cannot be restored on this server. The message says what to do.
        """
        if not self.is_same_cluster and self._present.raw_records(INSTANCES.name, ""):
            raise Invalid(
                "The backup is of another cluster, and this server has instances. Restore the backup on an empty server"
            )
        await trio.to_thread.run_sync(self._adapt_records)
        await self.pools.adapt(self.tx)
        if self.is_same_cluster:
            await trio.to_thread.run_sync(self._keep_newer_trash)

    def _keep_newer_trash(self) -> None:
        """Keep this member's trash entries that are newer than the backup, if it has their projects and pools."""
        tx = self.tx
        for id, entry in trash.on_member(self._present, self.member):
            contents = self._present.get(CONTENTS, id)
            has_record = tx.get(TRASH, id) or tx.get(INSTANCES, id) or tx.get(VOLUMES, id, entry.pool)
            if contents and not has_record and trash.is_restorable(tx, entry):
                trash.insert(tx, id, entry)
                tx.put(CONTENTS, id, contents)
                for key, snapshot in self._present.all(table := trash.snapshot_table(entry), id):
                    tx.put(table, key, snapshot, id)

    def _adapt_records(self) -> None:
        self._resources.remove_other_members(self.tx, self.member, is_stale=False)
        self._keep_member_settings()
        self._put_member()
        drop_in_progress(self.tx, self.member)
        self._adapt_credentials()
        self._adapt_networks()
        self._drop_absent_images()
        # The saved lease is over, the saved replicas have been replaced, and a saved divergence would rename volumes
        # that may be in use again.
        failover_db.remove_member(self.tx, self.member)
        if self.is_same_cluster:
            self._keep_newer_records()

    def _keep_member_settings(self) -> None:
        """Keep the settings that describe this host. Its addresses replace all saved ones, unless it has none."""
        group = member_group(self.member)
        if self._node.settings.addresses():
            for key in ADDRESS_KEYS:
                self.tx.delete(SETTINGS, key, group)
        for key, setting in self._present.all(SETTINGS, member_group(self._node.member)):
            if key in ADDRESS_KEYS or (self.is_new_member and key not in DAEMON_STORAGE):
                self.tx.put(SETTINGS, key, setting, group)

    def _put_member(self) -> None:
        """Write this server's member record. Without an address that others could reach, it becomes standalone."""
        tx = self.tx
        id = str(self.member)
        current = member_db.find_member(self._present, self._node.member)
        assert current is not None, "a database contains its own member"
        saved = tx.get(MEMBERS, id)
        if saved and tx.find(KIND, saved.name) == id:
            tx.release_name(KIND, saved.name)
        name = saved.name if saved else socket.gethostname()
        if self.is_new_member and (replaced := self._member_at_own_address()):
            name = replaced.name
            if not self._node.settings.addresses():
                tx.put(SETTINGS, ADDRESS, Setting(value=replaced.address), member_group(self.member))
        if member_db.is_clustered(self._present):
            name = current.name
        address = ""
        with suppress(Invalid):
            address = advertised_address(effective(tx, self.member))
        own = msgspec.structs.replace(
            saved or current, number=self.member, name=name, address=address, phase="member", voter=True
        )
        tx.put(MEMBERS, id, own)
        tx.register_name(KIND, name, id)
        if not (address and member_db.is_clustered(tx)):
            member_db.make_standalone(tx, self.member)
        if self.is_new_member and (groups := tx.raw_records(CLUSTER_GROUPS.name, "")):
            # A project that is restricted to some groups must be able to import its instances.
            tx.put(MEMBER_SETTINGS, id, MemberSettings(groups=tuple(sorted({DEFAULT_GROUP, *groups}))))

    def _member_at_own_address(self) -> Member | None:
        """Return the member of the backup whose IP address this host has, as after a reinstallation."""
        own = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
        members = member_db.members(self._backup)
        return next((member for member in members if member.address.rpartition(":")[0].strip("[]") in own), None)

    def _adapt_credentials(self) -> None:
        """Record this server's keys, and delete the logins and tokens, which may have been used or revoked since."""
        tx = self.tx
        member_db.activate_key(tx, self.member, self._node.client_keypair)
        # A backup has the cluster key only if that was ever replaced. A server removed since then still has that key.
        has_newer_key = self.is_same_cluster and member_db.is_clustered(self._present)
        if member_db.is_clustered(tx) and (has_newer_key or member_db.cluster_keypair(tx) is None):
            member_db.set_cluster_keypair(tx, self._node.server_keypair)
        logins.revoke_all(tx)
        for table in TOKEN_TABLES:
            for id, _token in list(tx.all(table)):
                tx.delete(table, id)

    def _adapt_networks(self) -> None:
        """Have every network set up again, with this host's interfaces if it has a network of that name and type."""
        if is_witness(self.tx, self.member):
            return
        present = required_for_join(NOUN, self._present)
        for id, saved in self._backup.all(NETWORKS):
            if saved.phase not in ("creating", "created") or (network := self.tx.get(NETWORKS, id)) is None:
                continue
            if (name := saved.name) in present and present[name].type == saved.type:
                part = present[name].member_state(self._node.member)
            else:
                # Another host's `bridge.external_interfaces` are not tried, because they could disconnect this one.
                parents = sorted(part.config["parent"] for part in saved.parts.values() if "parent" in part.config)
                part = saved.parts.get(str(self.member), MemberState(config={"parent": parents[0]} if parents else {}))
            parts = {str(self.member): msgspec.structs.replace(part, seen=0)}
            self.tx.put(NETWORKS, id, msgspec.structs.replace(network, parts=parts))

    def _drop_absent_images(self) -> None:
        directory = self._resources.images.directory
        if directory.is_symlink() and not directory.exists():  # The images' volume is not mounted yet.
            return
        for fingerprint in image_db.all_fingerprints(self.tx):
            if files_of(directory, fingerprint) is None:
                image_db.drop_removed_member(self.tx, fingerprint, self.member)

    def _keep_newer_records(self) -> None:
        """Take from the current database what must not go back in time."""
        tx = self.tx
        # Members that the backup does not know would never learn of the new epoch, and could continue separately.
        for id, other in self._present.all(MEMBERS):
            if other.number != self.member:
                tx.put(MEMBERS, id, msgspec.structs.replace(other, phase="removed", voter=False))
        # A replica may be all that is left of an instance. It becomes orphaned volumes.
        for id in self._present.state.groups(REPLICAS.name):
            if replica := self._present.get(REPLICAS, str(self.member), id):
                tx.put(REPLICAS, str(self.member), replica, id)
        for name, divergence in self._present.all(DIVERGED, str(self.member)):
            tx.put(DIVERGED, name, divergence, str(self.member))
        if key := self._present.get(SETTINGS, BACKUP_SIGNING_KEY, SECRET_GROUP):
            tx.put(SETTINGS, BACKUP_SIGNING_KEY, key, SECRET_GROUP)
        external_db.await_present_holders(tx, self._present, self.member)
        _keep_common_trust(tx, self._present)
        _keep_common_roles(tx, self._present)


def _keep_common_trust(tx: Tx, present: View) -> None:
    """Keep only the client credentials that are valid in both the backup and the current database.

    Clients that were revoked since the backup stay revoked, and those added or restricted since lose access.
    """
    for table in CERTIFICATE_TABLES.values():
        for fingerprint, saved in list(tx.all(table)):
            current = present.get(table, fingerprint)
            if current is None or (current.restricted and not saved.restricted):
                tx.delete(table, fingerprint)
            elif current.restricted:
                projects = [id for id in saved.projects if id in current.projects]
                tx.put(table, fingerprint, msgspec.structs.replace(saved, projects=projects))
    for key in (METRICS_AUTHENTICATION, TRUST_CA):
        if present.get(SETTINGS, key, CLUSTER_EXTRA) is None:
            tx.delete(SETTINGS, key, CLUSTER_EXTRA)
    for key in (SECOND_FACTOR, oidc.TRUST_EMAIL):
        if setting := present.get(SETTINGS, key, CLUSTER):
            tx.put(SETTINGS, key, setting, CLUSTER)
        else:
            tx.delete(SETTINGS, key, CLUSTER)
    for keys in ({PASSWORD}, {ORIGIN}, candid.KEYS, oidc.TRUST_KEYS):
        if any(tx.get(SETTINGS, key, CLUSTER) != present.get(SETTINGS, key, CLUSTER) for key in keys):
            for key in keys:
                tx.delete(SETTINGS, key, CLUSTER)
    candid.revoke_all(tx)


def _keep_common_roles(tx: Tx, present: View) -> None:
    """Keep only the permissions and memberships that both databases have, and the blocks that either has."""
    for id, group in list(tx.all(GROUPS)):
        granted = now.permissions if (now := present.get(GROUPS, id)) else []
        tx.put(GROUPS, id, msgspec.structs.replace(group, permissions=sorted({*group.permissions} & {*granted})))
    for name, mapping in list(tx.all(PROVIDER_GROUPS)):
        mapped = (present.get(PROVIDER_GROUPS, name) or ProviderGroup()).groups
        tx.put(PROVIDER_GROUPS, name, ProviderGroup(groups=[id for id in mapping.groups if id in mapped]))
    for method in directory.METHODS:
        for id in {*tx.raw_records(IDENTITIES.name, method), *present.raw_records(IDENTITIES.name, method)}:
            saved = tx.get(IDENTITIES, id, method) or IdentityRecord()
            current = present.get(IDENTITIES, id, method)
            if current and (method != TLS or any(tx.get(table, id) for table in CERTIFICATE_TABLES.values())):
                groups = [group for group in saved.groups if group in current.groups]
                kept = msgspec.structs.replace(current, groups=groups, blocked=saved.blocked or current.blocked)
                tx.put(IDENTITIES, id, kept, method)
            else:
                tx.delete(IDENTITIES, id, method)
    for id in list(tx.raw_records(CREDENTIALS.name, "")):  # An old password may have been reset for a reason.
        tx.delete(CREDENTIALS, id)
    for id, credentials in present.all(CREDENTIALS):
        tx.put(CREDENTIALS, id, credentials)
    logins.revoke_invitations(tx)
