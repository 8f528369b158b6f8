"""The TLS listener: client authentication, handshake limits and listen addresses."""

import base64
import datetime
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from lxdnode.api.server import tls_listener
from lxdnode.api.server.tls_listener import TlsListener, parse_address
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.tls.keypair import KeyPair, generate
from lxdnode.node.tls.stream import TLSStream
from tests.harness.certificates import authority, issued, pair_with_invalid_version
from tests.harness.daemons import scaled_timeout
from tests.harness.inprocess_api import client_context, free_port, single_member
from tests.harness.raft.cluster import within


async def test_client_is_identified_by_certificate_regardless_of_issuer(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        outsider = await site.connect_tls(generate())
        assert (await outsider.request("GET", "/1.0")).metadata["auth"] == "untrusted"
        member = await site.connect_tls(site.node.client_keypair)
        assert (await member.request("GET", "/1.0")).metadata["auth"] == "trusted"


async def test_ca_mode_trusts_only_ca_issued_clients(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        signer = authority()
        info, own = site.node.server_keypair, site.node.client_keypair
        site.network = TlsListener(info, own, signer.certificate)
        await site.nursery.start(site.network.run, site.server, site.server.serve)
        await site.network.listen([f"127.0.0.1:{free_port()}"])
        signed = issued(signer)
        for pair, auth in ((generate(), "untrusted"), (signed, "trusted")):
            stored = {"type": "client", "name": "c", "certificate": base64.b64encode(pair.der).decode()}
            assert (await site.request("POST", "/1.0/certificates", stored)).status == 201
            assert (await (await site.connect_tls(pair)).request("GET", "/1.0")).metadata["auth"] == auth
        # Members are identified by their keys, regardless of the issuer.
        assert (await (await site.connect_tls(site.node.client_keypair)).request("GET", "/1.0")).metadata[
            "auth"
        ] == "trusted"


@pytest.mark.parametrize("authority", [None, generate().certificate])
async def test_unparsable_certificate_is_untrusted(tmp_path: Path, authority: str | None) -> None:
    async with single_member(tmp_path) as site:
        site.network = TlsListener(site.node.server_keypair, site.node.client_keypair, authority)
        await site.nursery.start(site.network.run, site.server, site.server.serve)
        await site.network.listen([f"127.0.0.1:{free_port()}"])
        outsider = await site.connect_tls(pair_with_invalid_version())
        assert (await outsider.request("GET", "/1.0")).metadata["auth"] == "untrusted"


def test_unusable_server_key_pair_error_names_file() -> None:
    key = rsa.generate_private_key(65537, 1024)
    name, now = x509.Name([]), datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=1))
    pair = KeyPair(
        builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode(),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    )
    with pytest.raises(NodeError, match="^The key pair in server.crt .* cannot be used: ee key too small"):
        tls_listener.make_context(pair)


async def test_alpn_selects_raft_or_http(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        context = client_context(tmp_path, site.node.client_keypair)
        for offered, chosen in (
            (["lxd-node-raft/2"], "lxd-node-raft/2"),
            (["lxd-node-http/1", "http/1.1"], "lxd-node-http/1"),
            (["h2", "http/1.1"], "http/1.1"),
            (["acme"], None),
        ):
            context.set_alpn_protocols(offered)
            host, _, port = min(site.network.addresses).rpartition(":")
            stream = await trio.open_ssl_over_tcp_stream(host, int(port), ssl_context=context, https_compatible=True)
            await stream.do_handshake()
            assert stream.selected_alpn_protocol() == chosen
            if chosen == "lxd-node-raft/2":
                assert await stream.receive_some(1000) == b"raft for " + site.node.client_keypair.fingerprint.encode()
            await trio.aclose_forcefully(stream)


async def test_garbage_is_rejected_and_tls_1_2_is_accepted(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        host, _, port = min(site.network.addresses).rpartition(":")
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\x00" * 5000, b"\x16\x03\x01\xff\xff"):
            stream = await trio.open_tcp_stream(host, int(port))
            await stream.send_all(garbage)
            await stream.send_eof()
            with trio.fail_after(scaled_timeout(3)):
                while await stream.receive_some(1000):
                    pass
            await stream.aclose()
        context = client_context(tmp_path)
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        secure = await trio.open_ssl_over_tcp_stream(host, int(port), ssl_context=context, https_compatible=True)
        await secure.do_handshake()
        assert secure.version() == "TLSv1.2"
        await trio.aclose_forcefully(secure)


async def test_stalled_handshakes_time_out_without_blocking_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_listener, "HANDSHAKE_TIMEOUT", 2.0)
    async with single_member(tmp_path) as site:
        host, _, port = min(site.network.addresses).rpartition(":")
        stalled = [await trio.open_tcp_stream(host, int(port)) for _ in range(40)]
        with trio.fail_after(scaled_timeout(8)):
            assert (await (await site.connect_tls()).request("GET", "/")).status == 200
            for stream in stalled:
                assert await stream.receive_some(1) == b""
                await stream.aclose()


async def test_handshakes_from_one_address_do_not_block_other_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shake = TLSStream._handshake_step

    def dear(stream: TLSStream) -> str:
        with suppress(OSError):
            time.sleep(0.05 if stream.transport_stream.socket.getpeername()[0] == "127.0.0.2" else 0)
        return shake(stream)

    monkeypatch.setattr(TLSStream, "_handshake_step", dear)
    async with single_member(tmp_path) as site, AsyncExitStack() as crowd:
        host, port = parse_address(min(site.network.addresses))
        for _ in range(200):
            crowd.enter_context(socket.create_connection((host, port), source_address=("127.0.0.2", 0)))
        with trio.fail_after(scaled_timeout(2)):
            assert (await (await site.connect_tls()).request("GET", "/")).status == 200


@pytest.mark.slow
async def test_connection_flood_does_not_evict_handshake_from_same_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All local users of a member's host share its address. The attackers reconnect as soon as they are evicted."""

    async def press(address: tuple[str, int]) -> None:
        while True:
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream(*address) as stream:
                    await stream.receive_some()

    def dear(stream: TLSStream, shake: Callable[[TLSStream], str] = TLSStream._handshake_step) -> str:
        time.sleep(0.01)
        return shake(stream)

    monkeypatch.setattr("lxdnode.api.auth.MAX_UNTRUSTED_CONNECTIONS", 100)
    monkeypatch.setattr(TLSStream, "_handshake_step", dear)
    async with single_member(tmp_path) as site, trio.open_nursery() as crowd:
        for _ in range(150):
            crowd.start_soon(press, parse_address(min(site.network.addresses)))
        for _ in range(3):
            with trio.fail_after(20):
                assert (await (await site.connect_tls()).request("GET", "/")).status == 200
        crowd.cancel_scope.cancel()


@pytest.mark.slow
async def test_trickled_handshakes_do_not_starve_their_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each byte took a handshake step, and only one new connection was admitted per round."""
    steps = 0

    async def trickle(address: tuple[str, int]) -> None:
        with suppress(trio.BrokenResourceError):
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(b"\x16\x03\x01\x3f\x00")
                while True:
                    await stream.send_all(b"\x01")
                    await trio.sleep(0.005)

    def counted(stream: TLSStream, shake: Callable[[TLSStream], str] = TLSStream._handshake_step) -> str:
        nonlocal steps
        steps += 1
        time.sleep(0.002)
        return shake(stream)

    monkeypatch.setattr(TLSStream, "_handshake_step", counted)
    async with single_member(tmp_path) as site, trio.open_nursery() as crowd:
        for _ in range(60):
            crowd.start_soon(trickle, parse_address(min(site.network.addresses)))
        await within(10, lambda: steps >= 60)
        assert (await (await site.connect_tls()).request("GET", "/")).status == 200
        crowd.cancel_scope.cancel()
    assert steps < 60 * 10


async def test_accept_continues_while_handshakes_are_queued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections in the kernel's backlog cannot be evicted to make room for others."""
    monkeypatch.setattr("lxdnode.api.auth.MAX_UNTRUSTED_CONNECTIONS", 50)
    async with single_member(tmp_path) as site, AsyncExitStack() as crowd:
        site.network._threads.total_tokens = 0
        address = parse_address(min(site.network.addresses))
        first = await crowd.enter_async_context(await trio.open_tcp_stream(*address))
        for one in range(50):
            crowd.enter_context(socket.create_connection(address, source_address=(f"127.0.1.{one + 1}", 0)))
        with trio.fail_after(scaled_timeout(2)):
            assert await first.receive_some() == b""


async def test_fragmented_handshake_is_disconnected(tmp_path: Path) -> None:
    hello = b"\x01\x01\xff\x00\x03\x03" + bytes(200)
    async with (
        single_member(tmp_path) as site,
        await trio.open_tcp_stream(*parse_address(min(site.network.addresses))) as raw,
    ):
        await raw.send_all(b"".join(b"\x16\x03\x01\x00\x01" + bytes([one]) for one in hello))
        with trio.fail_after(scaled_timeout(2)), suppress(trio.BrokenResourceError):
            assert await raw.receive_some() == b""


async def test_certificate_and_address_changes_apply_immediately(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        before, first = await site.connect_tls(), min(site.network.addresses)
        fresh = generate()
        site.network.set_certificates(fresh, site.node.client_keypair)
        info = ssl.DER_cert_to_PEM_cert((await site.connect_tls()).stream.getpeercert(binary_form=True))  # type: ignore[attr-defined]
        assert info.split() == fresh.certificate.split()
        await site.network.listen([f"127.0.0.1:{free_port()}"])
        assert (await (await site.connect_tls()).request("GET", "/")).status == 200
        assert (await before.request("GET", "/")).status == 200
        with pytest.raises(OSError):
            await trio.open_tcp_stream("127.0.0.1", int(first.rpartition(":")[2]))
        await site.network.listen([])
        assert not site.network.addresses


@pytest.mark.parametrize("address", ["203.0.113.7:8443", "a..b:8443"])
async def test_failed_bind_keeps_previous_address(tmp_path: Path, address: str) -> None:
    async with single_member(tmp_path) as site:
        before = site.network.addresses
        with pytest.raises(NodeError, match="cannot listen on https socket: "):
            await site.network.listen([address])
        assert site.network.addresses == before
        assert (await (await site.connect_tls()).request("GET", "/")).status == 200


async def test_losing_one_address_during_rebind_keeps_the_others(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        kept, lost = min(site.network.addresses), f"127.0.0.1:{free_port()}"
        await site.network.listen([kept, lost])
        with socket.socket() as other, socket.socket() as thief:
            other.bind(("127.0.0.1", 0))
            other.listen()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_steal, thief, lost)
                with pytest.raises(NodeError, match="cannot listen on https socket: "):
                    await site.network.listen([f"127.0.0.1:{other.getsockname()[1]}"])
            assert site.network.addresses == {kept}
            assert (await (await site.connect_tls()).request("GET", "/")).status == 200


async def _steal(thief: socket.socket, address: str) -> None:
    """Bind to an address as soon as it becomes free."""
    while True:
        try:
            thief.bind(("127.0.0.1", int(address.rpartition(":")[2])))
        except OSError:
            await trio.sleep(0.01)
        else:
            thief.listen()
            return


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("10.0.0.1", "10.0.0.1", 8443),
        ("10.0.0.1:9", "10.0.0.1", 9),
        (":9", "", 9),
        ("[::]", "::", 8443),
        ("[::1]:9", "::1", 9),
        ("::1", "::1", 8443),
        ("host.example", "host.example", 8443),
    ],
)
def test_parse_address(text: str, host: str, port: int) -> None:
    assert parse_address(text) == (host, port)


def test_invalid_port_is_rejected() -> None:
    for text in ("host:x", "host:70000", "host:"):
        with pytest.raises(Invalid, match="not a valid port"):
            parse_address(text)
