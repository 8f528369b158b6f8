"""Obtain and renew the certificate for `acme.domain` on the leader (node/DESIGN.md, "ACME")."""

import time
from functools import partial

import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from joserfc.jwk import ECKey

from lxdnode.drivers.errors import DriverError
from lxdnode.node.acme import lego
from lxdnode.node.acme.responder import Responder
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.acme import ACME_ACCOUNTS, ACME_CERTIFICATES, CURRENT, Account, DomainCertificate
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings import acme as acme_settings
from lxdnode.node.settings.acme import AcmeSettings
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

ORDER_PATH = "/internal/acme"
_HOUR = 3600
_FIRST_RETRY = 120
"""Seconds, doubled after each failure up to an hour. Let's Encrypt allows five failures per hour."""
_MEMBER_TIMEOUT = 30.0


class OpenOrder(msgspec.Struct, frozen=True):
    """The leader's request to answer HTTP-01 challenges on `address`. Without `thumbprint`, a request to stop."""

    thumbprint: str = ""
    address: str = ""


class Acme:
    """Keeps the ACME certificate in the database current. `Endpoints` presents that certificate to clients."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.responder = Responder()

    def tasks(self, raft: RaftNode) -> tuple[Task, ...]:
        """Return the background tasks, which do nothing without `acme.domain`."""
        renew = partial(self._renew_if_due, raft)
        return (
            Task("acme-challenges", self.responder.run),
            Task("acme", renew, after=self._node.ready, tables=[SETTINGS.name, ACME_ACCOUNTS.name]),
        )

    async def follow(self, order: OpenOrder) -> str:
        """Start or stop answering ACME challenges, as the leader requests.

        Returns why this member cannot listen for the challenges, or "" if it can.
        """
        if order.thumbprint:
            return await self.responder.open(order.thumbprint, order.address)
        self.responder.close()
        return ""

    async def _renew_if_due(self, raft: RaftNode) -> float | None:
        store = self._node.store
        await raft.wait_until_leader()
        if (settings := acme_settings.read(store.view())) is None:
            return None
        if (due_in := _due_at(store.view(), settings) - time.time()) > 0:
            return min(due_in, _HOUR)  # The clock may be set meanwhile.

        async def wait_until_obsolete() -> None:
            await raft.wait_until(lambda: not raft.is_leader or acme_settings.read(store.view()) != settings)

        await run_until(partial(self._order, settings), wait_until_obsolete)
        if raft.is_leader and not settings.provider:  # A new leader needs the responders for its own order.
            await self._announce(OpenOrder())
        self._node.diagnostics_due.set()
        return 0

    async def _order(self, settings: AcmeSettings) -> None:
        """Place an order, and commit its certificate or its failure."""
        node = self._node
        stored = node.store.view().get(ACME_ACCOUNTS, CURRENT) or Account()
        key, thumbprint = await trio.to_thread.run_sync(_account_key, stored.private_key)
        problems = [] if settings.provider else await self._announce(OpenOrder(thumbprint, settings.http_address))
        certificate = None
        try:
            certificate = _record(settings, await lego.order(settings, key, Proxies.from_settings(node.settings.get)))
        except (DriverError, NodeError, OSError, ValueError) as error:
            reason = "; ".join([error_message(error), *problems])
            retry_at = time.time() + min(_FIRST_RETRY << stored.failures, _HOUR)
            account = Account(private_key=key, failures=stored.failures + 1, error=reason, retry_at=retry_at)
            logger.warning("failed to obtain an ACME certificate", domain=settings.domain, error=reason)
        else:
            account = Account(private_key=key)
            logger.info("obtained an ACME certificate", domain=settings.domain)

        def save(tx: Tx) -> None:
            if acme_settings.read(tx) != settings:
                return
            tx.put(ACME_ACCOUNTS, CURRENT, account)
            if certificate:
                tx.put(ACME_CERTIFICATES, CURRENT, certificate)
                tx.event("acme-certificate-updated", lifecycle_events.url())

        await node.store.transact_until_committed(
            save, requestor=f"member:{node.member}", request="order ACME certificate"
        )

    async def _announce(self, order: OpenOrder) -> list[str]:
        """Tell all reachable members of an order, and return their problems. The domain may not lead to those."""
        node = self._node
        problems = []

        async def tell(member: int) -> None:
            problem = "it has not responded"
            with trio.move_on_after(_MEMBER_TIMEOUT):
                try:
                    if member == node.member:
                        problem = await self.follow(order)
                    else:
                        response = await node.peers.request(member, "PUT", ORDER_PATH, msgspec.to_builtins(order))
                        problem = response.metadata()
                except NodeError as error:
                    problem = str(error)
            if problem:
                name = name_of(node.store.view(), member)
                problems.append(f"member {name}: {problem}" if node.log.has_peers else problem)

        async with trio.open_nursery() as nursery:
            for member in {*node.members.reachable(), node.member}:
                nursery.start_soon(tell, member)
        return sorted(problems)


def _due_at(view: View, settings: AcmeSettings) -> float:
    """Return the Unix time of the next order."""
    certificate = view.get(ACME_CERTIFICATES, CURRENT) or DomainCertificate()
    account = view.get(ACME_ACCOUNTS, CURRENT) or Account()
    is_wanted = (certificate.domain, certificate.ca_url) == (settings.domain, settings.ca_url)
    return max(certificate.renew_at if is_wanted else 0.0, account.retry_at)


def _record(settings: AcmeSettings, pair: KeyPair) -> DomainCertificate:
    leaf = x509.load_pem_x509_certificate(pair.certificate.encode())
    expires_at = leaf.not_valid_after_utc.timestamp()
    third = (expires_at - leaf.not_valid_before_utc.timestamp()) / 3
    return DomainCertificate(
        domain=settings.domain,
        ca_url=settings.ca_url,
        certificate=pair.certificate,
        private_key=pair.key,
        renew_at=max(expires_at - third, time.time() + third),  # A clock that is ahead must not cause a loop.
        expires_at=expires_at,
    )


def _account_key(stored: str) -> tuple[str, str]:
    """Return the account's PEM key, which is new if `stored` is empty, and its thumbprint (RFC 7638). This blocks."""
    pem = stored.encode() or ec.generate_private_key(ec.SECP256R1()).private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
    )
    return pem.decode(), ECKey.import_key(pem).thumbprint()
