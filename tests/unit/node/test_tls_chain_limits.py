"""Certificate chains that are expensive to parse or verify.

Only two threads perform all incoming handshakes, and outgoing ones run on the event loop.
"""

import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, cast

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from OpenSSL import SSL

from lxdnode.api.server.tls_listener import make_context
from lxdnode.node.errors import Unavailable
from lxdnode.node.http import client as http_client
from lxdnode.node.members.peers import dial
from lxdnode.node.tls import keypair
from lxdnode.node.tls.chain_limits import ScreenedConnection
from lxdnode.node.tls.fingerprint import fingerprint_of
from lxdnode.node.tls.stream import TLSStream

pytestmark = pytest.mark.slow

CPU_LIMIT = 0.1
"""CPU time limit in seconds. Without the protection, each case takes at least 0.25 s."""
VERSIONS = pytest.mark.parametrize("version", [SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION], ids=["1.2", "1.3"])
ATTACKER = keypair.generate()
AUTHORITY = {"551d13": bytes.fromhex("30030101ff")}
"""The basicConstraints extension of a CA certificate."""


def der(tag: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    size = len(body).to_bytes(1 if len(body) < 256 else 2)
    return bytes([tag]) + (size if len(body) < 128 else bytes([128 + len(size)]) + size) + body


def number(value: int) -> bytes:
    return der(2, value.to_bytes(value.bit_length() // 8 + 1))


def name(text: str) -> bytes:
    return der(6, bytes.fromhex(text))


def point(prime: int, a: int, b: int) -> bytes:
    """Return a compressed curve point, which takes a modular square root to decode."""
    x = next(x for x in count(2) if pow(x**3 + a * x + b, prime // 2, prime) == 1)
    return b"\2" + x.to_bytes((prime.bit_length() + 7) // 8)


def certificate(curve: bytes, key: bytes) -> x509.Certificate:
    signing, nobody, date = der(48, name("2b6570")), der(48), der(23, b"250101000000Z")
    public = der(48, der(48, name("2a8648ce3d0201"), curve), der(3, b"\0", key))
    signed = der(48, number(1), signing, nobody, der(48, date, date), nobody, public)
    return x509.load_der_x509_certificate(der(48, signed, signing, der(3, b"\0")))


def own_curves() -> list[x509.Certificate]:
    """Return certificates with an explicit curve.

    Square roots are slow if p - 1 is divisible by a high power of two.
    """
    prime = next(one for one in count(2**648 + 1, 2**649) if pow(3, one - 1, one) == 1)
    field, key = der(48, name("2a8648ce3d0101"), number(prime)), point(prime, 1, 7)
    curve = der(48, number(1), field, der(48, der(4, b"\1"), der(4, b"\7")), der(4, key), number(65537), number(1))
    return [certificate(curve, key)] * 4


def many_keys() -> list[x509.Certificate]:
    """Return 800 certificates on P-224, whose prime also makes square roots slow."""
    key = point(2**224 - 2**96 + 1, -3, 0xB4050A850C04B3ABF54132565044B0B7D7BFD8BA270B39432355FFB4)
    return [certificate(name("2b81040021"), key)] * 800


def called(text: str) -> bytes:
    return der(48, der(49, der(48, name("550403"), der(12, text.encode()))))


def issued(subject: bytes, issuer: bytes, extensions: dict[str, bytes], key: bytes = b"") -> x509.Certificate:
    """Return a certificate with an invalid RSA signature and, by default, the key of `ATTACKER`."""
    own = load_pem_private_key(ATTACKER.key.encode(), None).public_key()
    public = key or own.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    signing = der(48, name("2a864886f70d01010b"), der(5))
    dates = der(48, der(23, b"250101000000Z"), der(23, b"490101000000Z"))
    more = der(0xA3, der(48, *(der(48, name(one), der(4, value)) for one, value in extensions.items())))
    signed = der(48, der(0xA0, number(2)), number(1), signing, issuer, dates, subject, public, more)
    return x509.load_der_x509_certificate(der(48, signed, signing, der(3, b"\0", b"U" * 384)))


def many_names() -> list[x509.Certificate]:
    """Return a chain in which each leaf address is checked against each name constraint, decoded every time."""
    address = der(0xA0, name("2b06010505070809"), der(0xA0, der(12, b"a@b")))
    excluded = der(48, der(0x81, b"xn--" + "".join(chr(256 + one * 7 % 20) for one in range(120)).encode("punycode")))
    return [
        issued(called("0"), called("1"), {"551d11": der(48, address * 2400)}),
        issued(called("1"), called("2"), AUTHORITY | {"551d1e": der(48, der(0xA1, excluded * 340))}, slow_key()),
    ]


def slow_key() -> bytes:
    """Return an RSA public key with a huge exponent, which makes verification slower than signing."""
    modulus = 2**3072 - 2**1500 - 1
    numbers = der(48, number(modulus), number(modulus - 2))
    return der(48, der(48, name("2a864886f70d010101"), der(5)), der(3, b"\0", numbers))


def long_exponents() -> list[x509.Certificate]:
    key = slow_key()
    return [issued(called(str(one)), called(str(one + 1)), AUTHORITY, key if one else b"") for one in range(40)]


def context_presenting(
    chain: list[x509.Certificate], version: int, first: x509.Certificate | None = None
) -> SSL.Context:
    """Return an attacker's client or server context that presents `first` or a normal certificate, then `chain`."""
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_max_proto_version(version)
    context.set_cipher_list(b"DEFAULT:@SECLEVEL=0")
    context.use_certificate(first or x509.load_der_x509_certificate(ATTACKER.der))
    context.use_privatekey(cast(Any, load_pem_private_key(ATTACKER.key.encode(), None)))
    for one in chain:
        context.add_extra_chain_cert(one)
    return context


async def at_once(step: Callable[[], str]) -> str:
    return step()


async def shake(stream: TLSStream) -> None:
    with suppress(trio.BrokenResourceError):
        await stream.do_handshake(trio.to_thread.run_sync)


@asynccontextmanager
async def serving(context: SSL.Context) -> AsyncIterator[int]:
    """Yield the port of a server that performs one handshake."""
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def accept() -> None:
        async with TLSStream(await listener.accept(), context) as stream:
            await shake(stream)

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        yield listener.socket.getsockname()[1]


@VERSIONS
@pytest.mark.parametrize("chain", [own_curves, many_keys])
async def test_expensive_client_keys_are_rejected_unparsed(
    chain: Callable[[], list[x509.Certificate]], version: int
) -> None:
    ours, theirs = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in socket.socketpair())
    accepted = TLSStream(ours, make_context(keypair.generate()))
    async with theirs, trio.open_nursery() as nursery, accepted:
        nursery.start_soon(shake, TLSStream(theirs, context_presenting(chain(), version), is_client=True))
        started = time.thread_time()
        with pytest.raises(trio.BrokenResourceError, match="handshake failed"):
            await accepted.do_handshake(at_once)
        assert time.thread_time() - started < CPU_LIMIT


@pytest.mark.release
@pytest.mark.parametrize("suite", [b"AES_128_GCM_SHA256", b"AES_256_GCM_SHA384", b"CHACHA20_POLY1305_SHA256"])
@pytest.mark.parametrize("is_expensive", [False, True])
async def test_chain_in_several_records_is_checked_with_each_tls13_suite(suite: bytes, is_expensive: bool) -> None:
    large = issued(called("0"), called("1"), {"2a03": bytes(40_000)})
    context = context_presenting([large, *(own_curves() if is_expensive else [])], SSL.TLS1_3_VERSION)
    context.set_tls13_ciphersuites(b"TLS_" + suite)
    ours, theirs = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in socket.socketpair())
    accepted = TLSStream(ours, make_context(keypair.generate()))
    async with theirs, trio.open_nursery() as nursery, accepted:
        nursery.start_soon(shake, TLSStream(theirs, context, is_client=True))
        if is_expensive:
            with pytest.raises(trio.BrokenResourceError, match="explicit curve parameters"):
                await accepted.do_handshake(at_once)
        else:
            await accepted.do_handshake(at_once)
            assert accepted.certificate == ATTACKER.der


@pytest.mark.release
@VERSIONS
async def test_expensive_keys_from_member_address_do_not_block_event_loop(tmp_path: Path, version: int) -> None:
    keypair.load_or_generate(tmp_path, "server")
    async with serving(context_presenting(own_curves(), version)) as port:
        started = time.thread_time()
        with pytest.raises(Unavailable):
            await dial(tmp_path, f"127.0.0.1:{port}", {"00"})
        assert time.thread_time() - started < CPU_LIMIT


@VERSIONS
@pytest.mark.ci_cases("1.3")
async def test_expensive_keys_from_image_server_do_not_block_event_loop(version: int) -> None:
    """A man in the middle can present them, because the server is authenticated only afterwards."""
    async with serving(context_presenting(own_curves(), version)) as port:
        started = time.thread_time()
        with pytest.raises(trio.BrokenResourceError, match="expected 00"):
            await http_client.connect_tls("127.0.0.1", port, "00")
        assert time.thread_time() - started < CPU_LIMIT


@VERSIONS
async def test_client_certificate_is_not_checked_against_issuer(version: int) -> None:
    first, *chain = many_names()
    ours, theirs = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in socket.socketpair())
    accepted = TLSStream(ours, make_context(keypair.generate()))
    async with theirs, trio.open_nursery() as nursery, accepted:
        nursery.start_soon(shake, TLSStream(theirs, context_presenting(chain, version, first), is_client=True))
        started = time.thread_time()
        await accepted.do_handshake(at_once)
        assert time.thread_time() - started < CPU_LIMIT
        assert accepted.certificate == first.public_bytes(Encoding.DER)


@pytest.mark.release
@VERSIONS
@pytest.mark.parametrize("chain", [many_names, long_exponents])
async def test_member_is_identified_by_leaf_certificate_only(
    tmp_path: Path, chain: Callable[[], list[x509.Certificate]], version: int
) -> None:
    keypair.load_or_generate(tmp_path, "server")
    first, *others = chain()
    context, info = context_presenting(others, version, first), fingerprint_of(first.public_bytes(Encoding.DER))
    context.set_alpn_select_callback(lambda _connection, offered: offered[0])
    async with serving(context) as port, serving(context) as again:
        started = time.thread_time()
        with pytest.raises(Unavailable, match=f"the server presented certificate {info}"):
            await dial(tmp_path, f"127.0.0.1:{port}", {"00"})
        await trio.aclose_forcefully(await dial(tmp_path, f"127.0.0.1:{again}", {info}))
        assert time.thread_time() - started < CPU_LIMIT


def many_lists(size: int) -> x509.Certificate:
    """Return a certificate with many CRL distribution points, for each of which OpenSSL copies the issuer name."""
    part = der(48, name("55"), der(12, b"a"))
    lists = der(48, der(48, der(0xA0, der(0xA1, part))) * size)
    return issued(called("0"), der(48, der(49, part) * size), {"551d1f": lists})


@VERSIONS
async def test_huge_image_server_certificate_is_rejected(version: int) -> None:
    """Regression: it took 200 MB, and freeing that blocked the event loop."""
    async with serving(context_presenting([], version, many_lists(1400))) as port:
        with pytest.raises(trio.BrokenResourceError, match="handshake has more than"):
            await http_client.connect_tls("127.0.0.1", port, "00")


@VERSIONS
async def test_image_server_certificate_may_have_hundreds_of_names(version: int) -> None:
    names = der(48, *(der(0x82, b"mirror-%d.images.example.org" % one) for one in range(600)))
    first = issued(called("0"), called("1"), {"551d11": names})
    async with serving(context_presenting([], version, first)) as port:
        pin = fingerprint_of(first.public_bytes(Encoding.DER))
        await trio.aclose_forcefully(await http_client.connect_tls("127.0.0.1", port, pin))


@pytest.mark.parametrize(("early_data", "message"), [(True, "early data is not accepted"), (False, "^$")])
def test_client_hello_with_early_data_is_refused(early_data: bool, message: str) -> None:
    """With early data OpenSSL skips unreadable records, which would hide the real chain from the screening."""

    def vector(width: int, content: bytes) -> bytes:
        return len(content).to_bytes(width) + content

    share = b"\0\x1d" + vector(2, b"\x09" + bytes(31))
    extensions = {43: vector(1, b"\3\4"), 10: vector(2, b"\0\x1d"), 13: vector(2, b"\5\3"), 51: vector(2, share)}
    extensions |= {42: b""} if early_data else {}
    encoded = b"".join(kind.to_bytes(2) + vector(2, value) for kind, value in extensions.items())
    hello = b"\3\3" + bytes(32) + vector(1, b"") + vector(2, b"\x13\1") + vector(1, b"\0") + vector(2, encoded)
    connection = ScreenedConnection(make_context(keypair.generate()), is_client=False)
    connection.feed(b"\x16\3\1" + vector(2, b"\1" + vector(3, hello)))
    with pytest.raises(SSL.Error if early_data else SSL.WantReadError, match=message):
        connection.handshake()
