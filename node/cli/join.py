"""Build the request with which this server joins a cluster: its token, the cluster's identity, and the pool's disk."""

import base64
import json
import socket
import ssl
import sys
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import quote

import click
import msgspec

from lxdnode.node.cli import pool_source, storage_drivers
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.settings.keys import ADDRESS, CLUSTER_ADDRESS, is_wildcard, with_port
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_CONNECT_TIMEOUT = 10.0
_RESPONSE_TIMEOUT = 60.0


class JoinToken(msgspec.Struct, frozen=True):
    """The content of a token that `cluster add` has printed. `fingerprint` is that of the cluster certificate."""

    server_name: str
    fingerprint: str
    addresses: list[str]
    secret: str


def decode_token(text: str) -> JoinToken:
    """Decode a join token, or raise ApiError."""
    try:
        return msgspec.json.decode(base64.b64decode(text, validate=True), type=JoinToken)
    except (ValueError, msgspec.DecodeError):
        raise ApiError('Invalid join token: copy the whole line that "lxd-node cluster add NAME" prints') from None


def with_token(client: Client, text: str, request: dict[str, Any]) -> dict[str, Any]:
    """Complete the body of a `PUT /1.0/cluster` from a join token. The fields that `request` has set are kept.

    Raises:
        ApiError: The token is invalid, or no member presents the certificate that it names.
    """
    token = decode_token(text.strip())
    given = {field: value for field, value in request.items() if value}
    addresses = [with_port(given["cluster_address"])] if "cluster_address" in given else token.addresses
    address, certificate = _find_member(addresses, token.fingerprint)
    return {
        "enabled": True,
        "server_name": token.server_name,
        **given,
        "server_address": given.get("server_address") or own_address(client, address),
        "cluster_address": address,
        "cluster_certificate": certificate,
        "cluster_token": text.strip(),
    }


def choose_disk(client: Client, text: str, given: list[dict[str, str]]) -> list[dict[str, str]]:
    """Choose the disk or file on which a joining server keeps the cluster's pool for root disks.

    On a terminal, the user chooses a disk or a loop file. Otherwise a preallocated file gets the suggested size.

    Args:
        text: A join token.
        given: The `member_config` entries from the user. Any entries for that pool take precedence.

    Returns:
        The `member_config` entries for the join request.
    """
    pool = _root_pool(text.strip())
    if not pool or not storage_drivers.fetch(client).get(pool["driver"], {}).get("takes_disk"):
        return []
    entry = {"entity": "storage-pool", "name": pool["name"]}
    is_given = any(entry.items() <= setting.items() and setting["key"] in ("source", "size") for setting in given)
    if is_given or client.exists(f"/1.0/storage-pools/{quote(pool['name'], safe='')}"):
        return []
    if sys.stdin.isatty():
        config = pool_source.ask(client, pool["name"], is_preallocated=pool["preallocate"])
    else:
        config = {"size": pool_source.suggested_size(client.socket.parent)} if pool["preallocate"] else {}
    return [entry | {"key": key, "value": value} for key, value in config.items()]


def _root_pool(text: str) -> Any:
    """Ask the cluster of a join token for the name, driver and `preallocate` of the pool of its root disks, or None."""
    token = decode_token(text)
    address = _find_member(token.addresses, token.fingerprint)[0]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The fingerprint is compared before the token is sent.
    try:
        with closing(HTTPSConnection(*_split(address), timeout=_RESPONSE_TIMEOUT, context=context)) as connection:
            connection.connect()
            presented = ssl.DER_cert_to_PEM_cert(connection.sock.getpeercert(binary_form=True) or b"")
            if fingerprint_of_pem(presented) != token.fingerprint:
                raise ApiError(f"the certificate of {address} does not match the token")
            body = json.dumps({"token": text})
            connection.request("POST", "/internal/cluster/root-pool", body, {"Content-Type": "application/json"})
            envelope = json.load(connection.getresponse())
    except (OSError, HTTPException, ValueError) as error:
        raise ApiError(f"Cannot ask {address} for its storage pool: {error}") from error
    # The join itself explains a bad token, or a server that is no lxd-node.
    if envelope.get("error") and envelope.get("error_code") not in (403, 404):
        raise ApiError(f"Cannot ask {address} for its storage pool: {envelope['error']}")
    return envelope.get("metadata")


def _find_member(addresses: list[str], fingerprint: str) -> tuple[str, str]:
    """Return the first address at which the certificate with this fingerprint is presented, and the certificate."""
    failures = []
    for address in addresses:
        try:
            certificate = fetch_certificate(address)
        except ApiError as error:
            failures.append(str(error))
            continue
        if fingerprint_of_pem(certificate) == fingerprint:
            return address, certificate
        failures.append(f"the certificate of {address} does not match the token")
    raise ApiError(f"Unable to connect to any of the cluster members specified in join token: {'; '.join(failures)}")


def own_address(client: Client, member: str) -> str:
    """Return this server's configured address, or else the address from which it reaches `member` (host:port)."""
    config = client.request("GET", "/1.0")["config"]
    configured: str = config.get(CLUSTER_ADDRESS) or config.get(ADDRESS, "")
    if configured and not is_wildcard(with_port(configured)):
        return with_port(configured)
    try:
        with socket.create_connection(_split(member), _CONNECT_TIMEOUT) as connection:
            host = connection.getsockname()[0]
    except OSError as error:
        raise ApiError(f"cannot connect to {member}: {error}") from error
    host = f"[{host}]" if ":" in host else host
    return with_port(host, _split(with_port(configured))[1]) if configured else with_port(host)


def fetch_certificate(address: str) -> str:
    """Return the PEM certificate presented by the server at host:port."""
    try:
        return ssl.get_server_certificate(_split(address), timeout=_CONNECT_TIMEOUT)
    except (OSError, ValueError) as error:
        raise ApiError(f"cannot connect to {address}: {error}") from error


def confirm_certificate(certificate: str, expected: str | None) -> None:
    """Verify a certificate against the expected fingerprint, or prompt the user if none is given."""
    presented = fingerprint_of_pem(certificate)
    if expected is None:
        click.confirm(f"Is {presented} the fingerprint of the cluster's certificate?", abort=True)
    elif expected.lower().replace(":", "") != presented:
        raise ApiError(f"the server presented certificate {presented}, expected {expected}: is this the right address?")


def _split(address: str) -> tuple[str, int]:
    host, _colon, port = address.rpartition(":")
    return host.strip("[]"), int(port)
