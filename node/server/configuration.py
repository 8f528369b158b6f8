"""Apply server configuration changes, rebinding the listener before the change is committed."""

import socket
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from typing import Any, Protocol

import trio

from lxdnode.drivers.network.overlay import wireguard
from lxdnode.node.acme import lego
from lxdnode.node.auth import logins
from lxdnode.node.errors import Forbidden, Invalid, NodeError, Unavailable
from lxdnode.node.members.db import check_address_unused, is_clustered, set_address
from lxdnode.node.server.tls_endpoints import Listener, bind_each
from lxdnode.node.settings import acme_keys, oidc
from lxdnode.node.settings import db as setting_db
from lxdnode.node.settings.keys import (
    ADDRESS,
    CLUSTER_ADDRESS,
    DAEMON_STORAGE,
    DEBUG_ADDRESS,
    OVERLAY_ENCRYPTION,
    PASSWORD,
    TRUST_CA,
    default_to_loopback,
    hash_password,
    matches_password,
    with_port,
)
from lxdnode.node.settings.settings import effective, value_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View


class DaemonStorage(Protocol):
    """Interface of the service that applies the server keys which name volumes for images and backups."""

    def record(self, tx: Tx, changed: Collection[str], *, is_rollback: bool = False) -> None:
        """Validate and reserve the volumes, in the transaction that has changed the given keys."""

    async def apply(self) -> None:
        """Move the files to the reserved volumes, or raise NodeError."""


class Configuration:
    """Applies changes to the cluster-wide and member-specific server configuration."""

    def __init__(self, node: Node, listener: Listener, storage: DaemonStorage | None = None) -> None:
        self._storage = storage
        self._node = node
        self._listener = listener

    async def change(
        self,
        values: Mapping[str, Any],
        replace: bool,
        requestor: str,
        request: str,
        check: Callable[[View], None] = lambda _view: None,
        admit: Callable[[Tx], None] = lambda _tx: None,
    ) -> None:
        """Validate, apply and commit a server configuration change.

        Nothing is changed if a new address cannot be bound or would be unreachable for other members.

        Args:
            replace: Replace the whole configuration instead of only the given keys.
            check: Called inside the transaction, and may raise to reject the change.
            admit: Like `check`, but called after the keys have been written.
        """
        password = values.get(PASSWORD)
        hashed = (
            await trio.to_thread.run_sync(hash_password, password) if isinstance(password, str) and password else ""
        )
        stored = setting_db.check(values, hashed)
        if stored.get(TRUST_CA) == "true" != self._node.settings.get(TRUST_CA) and self._node.ca_certificate is None:
            raise Invalid(
                f"Cannot enable {TRUST_CA}: this server has no CA. Put the CA's certificate in "
                f"{self._node.directory / 'server.ca'} on every member, and restart the daemons"
            )
        if stored.get(OVERLAY_ENCRYPTION) == "true" != self._node.settings.get(OVERLAY_ENCRYPTION):
            wireguard.require_tools()
        if stored.get(acme_keys.DOMAIN, "") not in ("", self._node.settings.get(acme_keys.DOMAIN)):
            lego.require()

        def rule(tx: Tx) -> None:
            check(tx)
            self._write(tx, values, hashed, replace)
            admit(tx)

        async with self._node.locks.hold_named("configuration", request):
            volumes = self._volumes()
            async with self._listening(stored, replace):
                await self._node.store.transact(rule, requestor=requestor, request=request)
            if self._storage and self._volumes() != volumes:
                await self._move_files(self._storage, volumes, requestor)

    def _volumes(self) -> dict[str, str]:
        return {key: self._node.settings.get(key) for key in DAEMON_STORAGE}

    async def _move_files(self, storage: DaemonStorage, previous: Mapping[str, str], requestor: str) -> None:
        """Move the images or backups to their new volume. If that fails, restore the `previous` volume settings."""

        def roll_back(tx: Tx) -> None:
            storage.record(tx, setting_db.change(tx, self._node.member, previous, "", replace=False), is_rollback=True)

        try:
            await storage.apply()
        except NodeError:
            await self._node.store.transact_until_committed(
                roll_back,
                requestor=requestor,
                request="roll back the volume for images or backups",
            )
            await storage.apply()
            raise

    @asynccontextmanager
    async def _listening(self, stored: Mapping[str, str], replace: bool) -> AsyncIterator[None]:
        """Rebind the listener to the new configuration's addresses, and revert that if the block fails."""
        before = self._node.settings.all()
        after = stored if replace else {**before, **stored}
        moves = setting_db.listen_addresses(before) != setting_db.listen_addresses(after)
        if moves:
            if is_clustered(self._node.store.view()):
                setting_db.advertised_address(after)
                # Fail before the old address is given up. If the host has lost it, it cannot be bound again.
                self._node.store.check_quorum()
                if address := self._node.unrecorded_address():
                    raise Unavailable(
                        f"Nothing was changed: this member is still moving to {address} after an earlier change of "
                        "its address. Try again in a moment"
                    )
            await self._listener.listen(setting_db.listen_addresses(after))
        try:
            debug, old = (with_port(side.get(DEBUG_ADDRESS, "")) for side in (after, before))
            if debug and debug != old:
                await trio.to_thread.run_sync(_check_bindable, debug, old.rpartition(":")[2])
            yield
        except BaseException:
            if moves:
                with trio.CancelScope(shield=True):
                    await bind_each(self._listener, setting_db.listen_addresses(before))
            raise

    def _write(self, tx: Tx, values: Mapping[str, Any], hashed: str, replace: bool) -> None:
        member = self._node.member
        changed = setting_db.change(tx, member, values, hashed, replace)
        if self._storage:
            self._storage.record(tx, changed)
        if changed & oidc.TRUST_KEYS:
            logins.revoke_single_sign_on(tx)
        if changed & {ADDRESS, CLUSTER_ADDRESS} and is_clustered(tx):
            address = setting_db.advertised_address(effective(tx, member))
            check_address_unused(tx, member, address)
            set_address(tx, member, address)

    async def authorize(self, password: str, *, is_trusted: bool) -> Callable[[View], None]:
        """Authorize a client that is already trusted or knows the trust password.

        Returns:
            A check to run inside the transaction, because this member may not have seen a password change yet.

        Raises:
            Forbidden: The client is untrusted and the password is wrong or not set.
        """
        if is_trusted:
            return lambda _view: None
        stored = self._node.settings.get(PASSWORD)
        if not stored or not await trio.to_thread.run_sync(matches_password, stored, password):
            raise Forbidden

        def check(view: View) -> None:
            if value_of(view, self._node.member, PASSWORD) != stored:
                raise Forbidden

        return check


def _check_bindable(address: str, current_port: str) -> None:
    """Check that the debug server will be able to bind an address. This call blocks.

    Args:
        current_port: The port that the debug server currently uses.

    Raises:
        Invalid: The address cannot be bound.
    """
    host, _colon, port = default_to_loopback(address).rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host.strip("[]"), 0 if port == current_port else int(port)))
            probe.listen()
    except OSError as error:
        raise Invalid(f"{DEBUG_ADDRESS}: cannot listen on {address}: {error.strerror}") from None
    except (ValueError, OverflowError):
        raise Invalid(f"{DEBUG_ADDRESS}: '{port}' is not a valid port") from None
