"""The key pairs with which the host and a guest's agent authenticate each other.

Each boot gets new ones. They are stored in the root volume, because a guest that is restored or has moved still has
them in its memory. Unlike the member's own keys, they give access to nothing but this guest.
"""

import datetime
import ssl
from pathlib import Path

import msgspec
import trio
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import Root
from lxdnode.node.tls import keypair
from lxdnode.node.tls.chain_limits import reject_expensive_chains
from lxdnode.node.tls.stream import TLSStream

FILE = "agent.json"
_MAX_SIZE = 4096
_CLOCK_TOLERANCE = datetime.timedelta(days=3650)


class Credentials(msgspec.Struct, frozen=True):
    """The TLS key pairs with which the host and a guest's agent authenticate each other during one boot."""

    host: keypair.KeyPair
    agent: keypair.KeyPair


def create(volume: Path) -> Credentials:
    """Generate credentials and store them in a root volume. This call blocks."""
    # Each command takes five handshakes, and the agents have fast code only for this curve.
    pairs = (keypair.generate((), name, ec.SECP256R1, _CLOCK_TOLERANCE) for name in ("host", "agent"))
    created = Credentials(*pairs)
    with Root(volume, ()) as root:
        root.replace(FILE, msgspec.json.encode(created), 0o600)
    return created


def load(volume: Path) -> Credentials:
    """Read the credentials of the last boot from an untrusted root volume. This call blocks and raises DriverError."""
    try:
        with Root(volume, ()) as root:
            loaded = msgspec.json.decode(root.read(FILE, _MAX_SIZE), type=Credentials)
        AgentTLS(loaded)
    except (OSError, ValueError, TypeError, UnsupportedAlgorithm, SSL.Error, msgspec.DecodeError) as error:
        raise DriverError(f"Cannot restore the keys of the virtual machine's agent from {FILE}: {error}") from None
    return loaded


class AgentTLS:
    """Secures the host's end of connections to and from one agent."""

    def __init__(self, credentials: Credentials) -> None:
        key = load_pem_private_key(credentials.host.key.encode(), None, unsafe_skip_rsa_key_validation=True)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the key has the wrong type")
        self._agent = ssl.PEM_cert_to_DER_cert(credentials.agent.certificate)
        self._context = SSL.Context(SSL.TLS_METHOD)
        self._context.set_min_proto_version(SSL.TLS1_2_VERSION)
        self._context.set_options(SSL.OP_NO_TICKET)
        self._context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        self._context.use_certificate(x509.load_pem_x509_certificate(credentials.host.certificate.encode()))
        self._context.use_privatekey(key)
        self._context.set_verify(SSL.VERIFY_PEER, lambda *_: True)  # `secure` compares the certificate.
        reject_expensive_chains(self._context)
        self._thread = trio.CapacityLimiter(1)

    async def secure(self, plain: trio.SocketStream, *, is_client: bool) -> TLSStream:
        """Perform the TLS handshake with the agent. On failure, close the stream and raise trio.BrokenResourceError."""
        try:
            stream = TLSStream(plain, self._context, is_client=is_client)
            await stream.do_handshake(lambda step: trio.to_thread.run_sync(step, limiter=self._thread))
            if stream.certificate != self._agent:
                raise trio.BrokenResourceError("the peer does not have the agent's certificate")
        except BaseException:
            plain.socket.close()
            raise
        return stream
