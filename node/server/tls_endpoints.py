"""Keep the TLS listener's addresses and certificates in sync with the database, and rotate certificates."""

import errno
import socket
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import Protocol

import structlog
import trio

from lxdnode.node.errors import Invalid, NodeError, Unavailable
from lxdnode.node.machinery.tasks import Subject, Wakeup
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.members import db as member_db
from lxdnode.node.members.address_overrides import moved_settings
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.acme import ACME_CERTIFICATES, CURRENT
from lxdnode.node.records.members import CLUSTERS, Member
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings.db import listen_addresses
from lxdnode.node.settings.keys import ADDRESS, ADDRESS_KEYS, CLUSTER_ADDRESS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls import keypair
from lxdnode.node.tls.keypair import KeyPair

logger = structlog.get_logger(__name__)

TASK = "listeners"
"""Name of the background task that runs `Endpoints.reconcilers`."""
_APPLY = "apply"
_CONFIRM_TIMEOUT = 5.0
"""Seconds for a member to confirm that it has stored a new key."""


class Listener(Protocol):
    """Interface of the TLS network listener."""

    @property
    def addresses(self) -> Collection[str]:
        """Addresses that the listener is bound to."""

    async def listen(self, addresses: Collection[str]) -> None:
        """Listen on exactly the given addresses.

        Raises:
            NodeError: An address cannot be bound. The previous addresses stay in use.
        """

    def set_certificates(self, pair: KeyPair, own: KeyPair) -> None:
        """Switch the TLS certificates that the listener presents on new connections.

        `own` is presented to members that request this member's individual certificate, and `pair` to everyone else.
        """

    def set_domain_certificates(self, pairs: Mapping[str, KeyPair]) -> None:
        """Set the certificates for the clients that request certain DNS names."""


async def bind_each(listener: Listener, wanted: Collection[str]) -> dict[str, str]:
    """Listen on those of the `wanted` addresses that can be bound, and on no others. Return the errors by address."""
    errors = {}
    await listener.listen(set(listener.addresses).intersection(wanted))
    for address in wanted:
        try:
            await listener.listen({address, *listener.addresses})
        except NodeError as error:
            errors[address] = str(error)
    return errors


def is_missing_on_host(config: Mapping[str, str]) -> bool:
    """Return whether this host lacks the IP address on which a member with these settings listens for the others.

    A host name is not resolved. Behind a wildcard listener, any address passes, because a router may translate it.
    """
    address = config.get(CLUSTER_ADDRESS) or config.get(ADDRESS, "")
    if address not in listen_addresses(config):
        return False
    try:
        host = ip_address(address.rpartition(":")[0].strip("[]"))
        with socket.socket(socket.AF_INET6 if host.version == 6 else socket.AF_INET) as probe:
            probe.bind((str(host), 0))
    except ValueError:
        return False
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


class Endpoints:
    """Manages this member's listen addresses and TLS certificates.

    Attributes:
        overrides_changed: Set when this member has been given new addresses.
    """

    def __init__(self, node: Node, listener: Listener) -> None:
        self._node = node
        self._listener = listener
        self.overrides_changed = Wakeup()

    def set_certificate(self, pair: KeyPair) -> None:
        """Switch the server certificate for new connections."""
        self._node.server_keypair = pair
        self._listener.set_certificates(pair, self._node.client_keypair)

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers for the listen addresses and the certificates."""
        return [
            Reconciler(_APPLY, SETTINGS.name, lambda: ADDRESS_KEYS, self.reconcile_address),
            Reconciler(
                "present the certificate of", CLUSTERS.name, lambda: [CLUSTERS.name], self.reconcile_certificate
            ),
            Reconciler("present", ACME_CERTIFICATES.name, lambda: [CURRENT], self._present_acme_certificate),
        ]

    # Addresses

    async def start(self) -> None:
        """Start the TLS listener. Addresses that cannot be bound yet are retried by the reconciler."""
        try:
            await self._listen()
            await self._present_acme_certificate(CURRENT)
        except NodeError as error:
            logger.error("failed to start the HTTPS listener", error=str(error))

    async def reconcile_address(self, key: str) -> None:
        """Rebind the listener if the changed setting `key` is an address.

        Skipped while this server is joining, because its settings are not in the new database yet.
        """
        member = member_db.find_member(self._node.store.view(), self._node.member)
        if key not in ADDRESS_KEYS or member is None or member.phase == "joining":
            return
        async with self._node.locks.hold_named("configuration", "listen"):
            await self._listen()

    async def _listen(self) -> None:
        """Bind as many of the configured addresses as possible, since some may not exist yet just after boot.

        Raises:
            NodeError: An address could not be bound. The last failure is reported.
        """
        if errors := await self.listen_where_possible():
            raise NodeError(": ".join(errors.popitem()))

    async def listen_where_possible(self) -> dict[str, str]:
        """Listen on this member's addresses, and return the error for each address that cannot be bound."""
        config = self._node.settings.all()
        if address := self._node.unrecorded_address():
            config |= moved_settings(config, address)
        errors = await bind_each(self._listener, listen_addresses(config))
        if not errors:  # The reconciler may not retry its earlier failures for a minute.
            for key in ADDRESS_KEYS:
                self._node.tasks.resolve(TASK, Subject(_APPLY, SETTINGS.name, key))
        return errors

    async def listen_as(self, address: str) -> None:
        """Listen for the other members on a new host:port, in place of the present one.

        Raises:
            Invalid: The address cannot be bound.
        """
        config = self._node.settings.all()
        config |= moved_settings(config, address)
        failure = f"Nothing was changed: {member_db.name_of(self._node.store.view(), self._node.member)} (this host)"
        if is_missing_on_host(config):
            raise Invalid(
                f"{failure} does not have the address {address}. Configure the address on the host first, or correct "
                "the address in the command"
            )
        wanted = listen_addresses(config)
        needed = address if address in wanted else config[ADDRESS]
        try:
            await self._listener.listen({needed, *self._listener.addresses} & set(wanted))
        except NodeError as error:
            raise Invalid(f"{failure} cannot use the address {address}: {error}") from error

    # Certificates

    async def reconcile_certificate(self, _id: str = "") -> None:
        """If the cluster's certificate in the database has changed, save it to disk and use it for TLS."""
        node = self._node
        pair = member_db.cluster_keypair(node.store.view())
        if pair is None:
            return
        if keypair.load(node.directory, "cluster") != pair:
            keypair.save(node.directory, "cluster", pair)
        if node.server_keypair != pair:
            self.set_certificate(pair)

    async def _present_acme_certificate(self, id: str) -> None:
        record = self._node.store.view().get(ACME_CERTIFICATES, id)
        pairs = {record.domain: KeyPair(record.certificate, record.private_key)} if record else {}
        self._listener.set_domain_certificates(pairs)

    async def replace_cluster_keypair(self, pair: KeyPair, requestor: str, request: str) -> None:
        """Replace the cluster certificate. Online members switch at once, and the others when they return."""

        def rule(tx: Tx) -> None:
            member_db.check_not_member_key(tx, pair)
            member_db.set_cluster_keypair(tx, pair)

        async def wait_for(other: Member) -> None:
            try:
                await self._confirm_persisted(other)
            except NodeError:
                logger.warning("member did not confirm the new cluster certificate", member=other.name)

        node = self._node
        await node.store.transact(rule, requestor=requestor, request=request)
        await self.reconcile_certificate()
        reachable = node.members.reachable() - {node.member}
        async with trio.open_nursery() as nursery:
            for other in member_db.members(node.store.view()):
                if other.number in reachable:
                    nursery.start_soon(wait_for, other)

    async def replace_member_keypair(self, pair: KeyPair, requestor: str, request: str) -> None:
        """Rotate this member's own key pair.

        All members must learn the new key first, or they could no longer connect. Both keys stay valid until the new
        one is on disk and in the member record. After a crash, the daemon records whichever key is on disk.

        Raises:
            Unavailable: A member is offline.
        """
        node = self._node
        async with node.locks.hold_named("certificate", request):
            self._check_all_online(node.store.view())
            self._finish_rotation()
            await self._announce(pair, requestor, request)
            try:
                await self._await_others()
                keypair.stage(node.directory, "server", pair)
            except Exception:
                await self._announce(None, requestor, request)  # The unused key must not authenticate as this member.
                raise
            keypair.commit(node.directory, "server")
            self._use(pair)
            node.log.expect_reconnect()  # Existing connections break when the old key is revoked.
            await node.store.transact(
                lambda tx: member_db.activate_key(tx, node.member, pair), requestor=requestor, request=request
            )

    def _finish_rotation(self) -> None:
        """Complete an interrupted key rotation before a new one starts.

        The next daemon start would activate the half-installed key, so its announcement must not be overwritten.

        Raises:
            OSError: The key files cannot be written.
        """
        node = self._node
        member = member_db.find_member(node.store.view(), node.member)
        if member is None or not member.next_fingerprint:
            return
        if (pair := keypair.load(node.directory, "server")) and pair.fingerprint == member.next_fingerprint:
            self._use(pair)

    def _use(self, own: KeyPair) -> None:
        node = self._node
        node.client_keypair = own
        self.set_certificate(node.server_keypair if member_db.is_clustered(node.store.view()) else own)

    async def separate_keys(self) -> None:
        """Give a cluster's only member a new individual key if it still uses the cluster key as its own.

        Call this before the first joining server receives the cluster key. The two keys can still be the same if
        enabling clustering was interrupted, and after a restore on an empty server.

        Raises:
            NodeError: The key could not be rotated.
        """
        if self._is_alone_with_one_key():
            # The cluster bootstrap or another join may be rotating it.
            async with self._node.locks.hold_named("cluster", "accept"):
                if self._is_alone_with_one_key():
                    await self.replace_member_keypair(
                        keypair.generate(), f"member:{self._node.member}", "rotate member key"
                    )

    def _is_alone_with_one_key(self) -> bool:
        view = self._node.store.view()
        keys = [member.fingerprint for member in member_db.members(view)]
        return member_db.is_clustered(view) and keys == [self._node.server_keypair.fingerprint]

    async def _announce(self, pair: KeyPair | None, requestor: str, request: str) -> None:
        def rule(tx: Tx) -> None:
            if pair is not None:
                member_db.check_own_key(tx, self._node.member, pair.certificate)
            # If the last rotation failed at its final step, the key in use is still recorded only as the next key.
            member_db.activate_key(tx, self._node.member, self._node.client_keypair)
            member_db.announce_key(tx, self._node.member, pair.fingerprint if pair else "")

        await self._node.store.transact(rule, requestor=requestor, request=request)

    def _check_all_online(self, view: View) -> None:
        reachable = {*self._node.members.reachable(), self._node.member}
        unreachable = [member.name for member in member_db.members(view) if member.number not in reachable]
        if unreachable:
            raise Unavailable(
                f"Nothing was changed: {', '.join(unreachable)} must know the new key before it is used, but cannot "
                "be reached. Start these members, or remove them from the cluster"
            )

    async def _await_others(self) -> None:
        """Wait until every other member has all committed changes on disk.

        A member that restarted without the new key would reject the leader that could send it that key.

        Raises:
            NodeError: A member did not confirm.
        """
        with unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                for other in member_db.members(self._node.store.view()):
                    if other.number != self._node.member:
                        nursery.start_soon(self._confirm_persisted, other)

    async def _confirm_persisted(self, other: Member) -> None:
        try:
            with trio.fail_after(_CONFIRM_TIMEOUT):
                response = await self._node.peers.request(other.number, "GET", "/internal/kept")
                response.metadata()
        except trio.TooSlowError:
            raise Unavailable(
                f"Nothing was changed: {other.name} is not responding. Restart it, or remove it"
            ) from None

    async def warn_about_expiry(self) -> None:
        """Log a warning for certificates that have expired or soon will. Clients may reject them; members do not."""
        pairs = {"the cluster's": self._node.server_keypair, "this member's own": self._node.client_keypair}
        for what, pair in pairs.items():
            if (state := keypair.validity(pair.certificate)) != keypair.VALID:
                logger.warning("a certificate must be replaced", certificate=what, state=state)
