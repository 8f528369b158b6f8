"""In-process API servers with real sockets, TLS, authentication and Raft log.

They have no container, image, network or storage services. Use `Daemon` for a complete daemon process.
"""

import itertools
import os
import random
import socket
import ssl
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Unpack, cast

import h11
import msgspec
import trio

from lxdnode.api.app import App
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint, H, Options
from lxdnode.api.routes import certificates, events, operations, profiles, server
from lxdnode.api.server import http11
from lxdnode.api.server.listener import Server, bind_unix, serve_unix
from lxdnode.api.server.tls_listener import TlsListener
from lxdnode.node.acme.renewal import Acme
from lxdnode.node.auth.identity import Peer
from lxdnode.node.auth.password_logins import PasswordLogins
from lxdnode.node.history.history import History
from lxdnode.node.metrics.collector import Metrics
from lxdnode.node.operations.event_forwarding import EventForwarder
from lxdnode.node.operations.events import Events
from lxdnode.node.operations.journal import Journal
from lxdnode.node.operations.operations import Operations
from lxdnode.node.projects import admission
from lxdnode.node.records.members import CLUSTER, CLUSTERS, KIND, MEMBERS, Cluster, Member
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.environment import HostInfo
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.services import Services
from lxdnode.node.state import Node
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import KeyPair, generate, save
from lxdnode.raft.fsm.state import State
from lxdnode.raft.node import RaftNode

ROUTES = [module.blueprint for module in (server, certificates, profiles, operations, events)]


class HttpResponse(msgspec.Struct, frozen=True):
    """A complete HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes
    header_names: list[str] = []
    """The name of each header line, including the duplicates that `headers` hides."""

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)

    @property
    def metadata(self) -> Any:
        assert self.status < 400, self.body
        return self.json["metadata"]


class Client:
    """An HTTP client that uses one persistent connection."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self.http = h11.Connection(h11.CLIENT)

    async def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> HttpResponse:
        """Send a request and read the response. A body that is not bytes is sent as JSON."""
        data = b"" if body is None else body if isinstance(body, bytes) else msgspec.json.encode(body)
        fields = {"host": "lxd", "content-length": str(len(data)), **(headers or {})}
        head = h11.Request(method=method, target=path, headers=list(fields.items()))
        await self.send(head, *([h11.Data(data=data)] if data else []), h11.EndOfMessage())
        return await self.read_response()

    async def upgrade(self, path: str) -> HttpResponse:
        """Request a websocket upgrade that is expected to fail, and return the error response."""
        key = {"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Version": "13"}
        return await self.request("GET", path, headers={"Upgrade": "websocket", "Connection": "Upgrade", **key})

    async def send(self, *events: Any) -> None:
        await self.stream.send_all(b"".join(self.http.send(event) or b"" for event in events))

    async def next(self) -> Any:
        while (event := self.http.next_event()) is h11.NEED_DATA:
            self.http.receive_data(bytes(await self.stream.receive_some(65536)))
        return event

    async def read_response(self) -> HttpResponse:
        while not isinstance(head := await self.next(), h11.Response):
            assert isinstance(head, h11.InformationalResponse), head
        data = b""
        while not isinstance(event := await self.next(), h11.EndOfMessage):
            assert isinstance(event, h11.Data), event
            data += event.data
        if self.http.our_state is h11.DONE and self.http.their_state is h11.DONE:
            self.http.start_next_cycle()
        fields = [(name.decode().lower(), value.decode()) for name, value in head.headers]
        return HttpResponse(head.status_code, dict(fields), data, [name for name, _value in fields])


class ApiMember:
    """An in-process member that serves the API."""

    def __init__(self, parts: Services, app: App, server: Server, network: TlsListener, nursery: trio.Nursery) -> None:
        self.parts = parts
        self.node = parts.node
        self.app = app
        self.server = server
        self.network = network
        self.nursery = nursery
        self.clients: list[Client] = []

    @property
    def socket(self) -> Path:
        return self.node.directory / "unix.socket"

    async def connect(self) -> Client:
        """Open a connection to the Unix socket."""
        return self._client(await trio.open_unix_socket(str(self.socket)))

    async def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> HttpResponse:
        """Send one request over the Unix socket."""
        client = await self.connect()
        async with client.stream:
            return await client.request(method, path, body, headers)

    async def connect_tls(self, pair: KeyPair | None = None) -> Client:
        """Open a TLS connection that presents the certificate of `pair`, if given."""
        context = client_context(self.node.directory, pair)
        host, _, port = min(self.network.addresses).rpartition(":")
        stream = await trio.open_ssl_over_tcp_stream(host, int(port), ssl_context=context, https_compatible=True)
        await stream.do_handshake()
        return self._client(stream)

    def _client(self, stream: trio.abc.Stream) -> Client:
        client = Client(stream)
        self.clients.append(client)
        return client


def client_context(directory: Path, pair: KeyPair | None = None) -> Any:
    """Return a TLS context that trusts any server, presents `pair` and writes a key log file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.keylog_filename = str(directory / "client.keys")
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if pair is not None:
        save(directory, "client", pair)
        context.load_cert_chain(directory / "client.crt", directory / "client.key")
    return context


_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_PORTS = itertools.count(random.randrange(0, 20_000, 8) + _WORKER, 8)
"""Up to eight workers get disjoint ports, because a port stays unbound for a while after it is chosen."""


def free_port() -> int:
    """Return an unused TCP port below the ephemeral range, so the kernel cannot assign it meanwhile."""
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port := 10_000 + next(_PORTS) % 20_000))
            return port


@asynccontextmanager
async def cluster(directory: Path, count: int, routes: Sequence[ApiBlueprint] = ()) -> AsyncIterator[list[ApiMember]]:
    """Run members m1 to mN that have records of each other.

    Each has an independent Raft log, so this exercises API traffic between members but not replication.
    """
    info, own = generate(), [generate() for _ in range(count)]
    records = [
        Member(
            number=number,
            voter=True,
            name=f"m{number}",
            address=f"127.0.0.1:{free_port()}",
            fingerprint=pair.fingerprint,
            certificate=pair.certificate,
            incarnation=1,
        )
        for number, pair in enumerate(own, 1)
    ]
    async with trio.open_nursery() as nursery:
        sites = [
            await _start(directory, nursery, record, records, pair, info, routes)
            for record, pair in zip(records, own, strict=True)
        ]
        for site in sites:
            # The logs exchange no heartbeats, so without this a request to a slow member would be aborted.
            site.node.log.liveness = lambda: dict.fromkeys(range(1, count + 1), 0.0)  # type: ignore[method-assign]
        try:
            yield sites
        finally:
            for site in sites:
                site.app.links.close()
                for client in site.clients:
                    await trio.aclose_forcefully(client.stream)
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def single_member(directory: Path, routes: Sequence[ApiBlueprint] = ()) -> AsyncIterator[ApiMember]:
    """Run a single member."""
    async with cluster(directory, 1, routes) as sites:
        yield sites[0]


async def _start(
    directory: Path,
    nursery: trio.Nursery,
    member: Member,
    members: Sequence[Member],
    own: KeyPair,
    shown: KeyPair,
    routes: Sequence[ApiBlueprint],
) -> ApiMember:
    home = directory / member.name
    home.mkdir()
    save(home, "server", own)
    save(home, "cluster", shown)
    log = RaftNode.create(
        home / "raft", cluster=str(uuid.uuid4()), initial=_initial(member, len(members) > 1), member=member.number
    )
    await nursery.start(log.run)
    store = Store(log, member.number, SCHEMA, admission.check_transaction)
    await store.transact(lambda draft: _put_others(draft, member, members), requestor="test", request="TEST")
    events = Events()
    operations = Operations(nursery, member.number, member.incarnation, events.operation, Journal(home, str))
    node = Node(home, store, own, shown, operations)
    network = TlsListener(shown, own)
    parts = Services(
        node=node,
        host_info=HostInfo(),
        events=events,
        event_forwarder=EventForwarder(store, node.peers, events),
        history=History(store, node.peers),
        metrics=Metrics(node, *[cast(Any, None)] * 5),
        configuration=Configuration(node, network),
        endpoints=Endpoints(node, network),
        acme=Acme(node),
        password_logins=PasswordLogins(store),
        storage=cast(Any, SimpleNamespace(driver_versions=list)),
        instances=cast(
            Any,
            SimpleNamespace(
                runner=SimpleNamespace(drivers={"container": SimpleNamespace(version="5.0.2", features={})})
            ),
        ),
        image_replicator=cast(Any, None),
        **dict.fromkeys(
            (
                "images",
                "downloads",
                "updates",
                "networks",
                "external_addresses",
                "cluster",
                "cluster_leave",
                "recovery",
                "warnings",
                "notifier",
                "offsite",
                "orphans",
            ),
            cast(Any, None),
        ),
    )
    app = App(parts, [*ROUTES, *routes])
    serving = Server(app, http11.serve)

    async def no_raft(stream: trio.abc.Stream, peer: Peer) -> None:
        await stream.send_all(b"raft for " + peer.fingerprint.encode())

    await nursery.start(serve_unix, serving, bind_unix(home / "unix.socket"))
    await nursery.start(network.run, serving, no_raft)
    await network.listen([member.address])
    nursery.start_soon(events.follow, parts.history, log)
    nursery.start_soon(serving.close_revoked, log)
    nursery.start_soon(parts.event_forwarder.run, log)
    return ApiMember(parts, app, serving, network, nursery)


def _initial(own: Member, clustered: bool) -> Any:
    """Return the first transaction of a log in which the member is the only voter."""
    tx = Tx(State())
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=clustered))
    _put(tx, own)
    return tx.transaction("test", "TEST", 1)


def _put(draft: Tx, member: Member) -> None:
    draft.put(MEMBERS, str(member.number), member)
    draft.register_name(KIND, member.name, str(member.number))


def _put_others(draft: Tx, own: Member, members: Sequence[Member]) -> None:
    for member in members:
        if member is not own:
            _put(draft, msgspec.structs.replace(member, voter=False))


def node_of(call: ApiRequest) -> Any:
    """Return the request's node, on which test handlers store values for the test to inspect."""
    return call.node


def route(method: str, path: str, **options: Unpack[Options]) -> Callable[[H], H]:
    """Declare a handler that a test defines. `routes_of` adds it to a blueprint."""

    def declare(handler: H) -> H:
        vars(handler).setdefault("routes", []).append((method, path, options))
        return handler

    return declare


def routes_of(**handlers: Any) -> list[ApiBlueprint]:
    """Return a blueprint with the routes of handlers that were declared with `route`."""
    blueprint = ApiBlueprint("test_" + "_".join(handlers), __name__)
    for handler in handlers.values():
        for method, path, options in handler.routes:
            blueprint.api_route(method, path, **options)(handler)
    return [blueprint]
