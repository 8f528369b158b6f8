"""The server's configuration, changed: the listener moves first, then the documents.

Owns that order; the rules are in `settings/rules.py`."""

import socket
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import trio

from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.members.rules import is_clustered, move
from lxdnode.node.node import Node
from lxdnode.node.server.endpoints import Listener
from lxdnode.node.settings import rules
from lxdnode.node.settings.keys import (
    ADDRESS,
    CLUSTER_ADDRESS,
    DEBUG_ADDRESS,
    PASSWORD,
    hash_password,
    matches_password,
    on_loopback,
    with_port,
)
from lxdnode.node.settings.settings import effective, value_of
from lxdnode.node.store.documents import Draft, View


class Configuration:
    """The keys of this member and of its cluster."""

    def __init__(self, node: Node, listener: Listener) -> None:
        self._node = node
        self._listener = listener

    async def change(
        self,
        values: Mapping[str, Any],
        replace: bool,
        author: str,
        request: str,
        transaction: str | None = None,
        check: Callable[[View], None] = lambda _view: None,
    ) -> None:
        """Changes all of the configuration (`replace`), or the given keys, and acts on it. An address that cannot be
        bound, or that no member could reach, changes nothing. `transaction`: as of `Store.transact`. `check` gets
        the documents that the change is based on, and may refuse it."""
        password = values.get(PASSWORD)
        hashed = (
            await trio.to_thread.run_sync(hash_password, password) if isinstance(password, str) and password else ""
        )
        stored = rules.check(values, hashed)

        def rule(draft: Draft) -> None:
            check(draft)
            self._write(draft, values, hashed, replace)

        async with self._node.locks.hold("configuration", request), self._listening(stored, replace):
            await self._node.store.transact(rule, author=author, request=request, transaction=transaction)

    @asynccontextmanager
    async def _listening(self, stored: Mapping[str, str], replace: bool) -> AsyncIterator[None]:
        """Listens where a changed configuration wants it; where it was before, when the block fails."""
        before = self._node.settings.all()
        after = stored if replace else {**before, **stored}
        moves = rules.listened(before) != rules.listened(after)
        if moves:
            if is_clustered(self._node.store.view()):
                rules.advertised(after)
            await self._listener.listen(rules.listened(after))
        try:
            debug, old = (with_port(one.get(DEBUG_ADDRESS, "")) for one in (after, before))
            if debug and debug != old:
                await trio.to_thread.run_sync(_check_free, debug, old.rpartition(":")[2])
            yield
        except BaseException:
            if moves:
                with trio.CancelScope(shield=True):
                    await self._listener.listen(rules.listened(before))
            raise

    def _write(self, draft: Draft, values: Mapping[str, Any], hashed: str, replace: bool) -> None:
        member = self._node.member
        changed = rules.change(draft, member, values, hashed, replace)
        if changed & {ADDRESS, CLUSTER_ADDRESS} and is_clustered(draft):
            move(draft, member, rules.advertised(effective(draft, member)))

    async def admit(self, password: str, *, is_trusted: bool) -> Callable[[View], None]:
        """Forbidden unless a client is trusted or has the trust password. Returns a check for the rule that lets it in:
        this member may not have heard yet that there is another password."""
        if is_trusted:
            return lambda _view: None
        stored = self._node.settings.get(PASSWORD)
        if not stored or not await trio.to_thread.run_sync(matches_password, stored, password):
            raise Forbidden

        def check(view: View) -> None:
            if value_of(view, self._node.member, PASSWORD) != stored:
                raise Forbidden

        return check


def _check_free(address: str, own: str) -> None:
    """Invalid when the debug server could not listen there, which it does once the change is committed. `own`: the port
    that it has now. Blocks."""
    host, _colon, port = on_loopback(address).rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host.strip("[]"), 0 if port == own else int(port)))
            probe.listen()
    except OSError as error:
        raise Invalid(f"{DEBUG_ADDRESS}: cannot listen on {address}: {error.strerror}") from None
    except (ValueError, OverflowError):
        raise Invalid(f"{DEBUG_ADDRESS}: '{port}' is no port") from None
