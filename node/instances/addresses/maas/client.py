"""Minimal client for the MAAS REST API 2.0, with OAuth 1.0 request signing."""

import time
import uuid
from collections.abc import Mapping
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import trio

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http import client as http_client
from lxdnode.node.http.connection import HttpResponse

T = TypeVar("T")
_TIMEOUT = 10.0
_MAX_RESPONSE_SIZE = 64 * 2**20
_MAX_ERROR_LENGTH = 300
"""Maximum number of characters of a MAAS error response to include in an error message."""


class Client:
    """Client for the MAAS API at `url`, authenticated with an API key of the form CONSUMER:TOKEN:SECRET."""

    def __init__(self, url: str, key: str, options: http_client.ConnectionOptions) -> None:
        self._url = f"{url.rstrip('/')}/api/2.0/"
        self._key = key
        self._connect_options = options
        self.has_written = False
        """Whether a request that may have modified MAAS was sent."""

    async def request(self, kind: type[T], method: str, path: str, *, op: str = "", **fields: Any) -> T:
        """Send a request to MAAS and decode the response as `kind`. Field values may be lists.

        Raises:
            Unavailable: MAAS is unreachable or did not respond in time.
            NodeError: MAAS returned an error or an invalid response.
        """
        query = fields if method == "GET" else {}
        query_string = urlencode(({"op": op} if op else {}) | query, doseq=True)
        url = f"{self._url}{path}" + (f"?{query_string}" if query_string else "")
        body = b"" if method == "GET" else urlencode(fields, doseq=True).encode()
        headers = {"authorization": sign(self._key), "content-type": "application/x-www-form-urlencoded"}
        response = await self._send(url, method, headers, body)
        if response.status >= 400:
            message = response.body.decode(errors="replace")[:_MAX_ERROR_LENGTH]
            raise NodeError(f"MAAS rejected {method} {path}: {response.status} {message}")
        try:
            return response.decode(kind)
        except NodeError as error:
            raise NodeError(f"Invalid response from MAAS to {method} {path}: {error}") from None

    async def _send(self, url: str, method: str, headers: Mapping[str, str], body: bytes) -> HttpResponse:
        reason = f"no response within {_TIMEOUT:g} s"
        with trio.move_on_after(_TIMEOUT):
            try:
                self.has_written |= method != "GET"
                return await http_client.fetch(
                    url, self._connect_options, method=method, headers=headers, body=body, limit=_MAX_RESPONSE_SIZE
                )
            except NodeError as error:
                reason = str(error)
        raise Unavailable(f"Can't perform the operation because MAAS is currently unavailable: {reason}")


def sign(key: str) -> str:
    """Return the OAuth Authorization header for one request. MAAS accepts only the PLAINTEXT signature method."""
    consumer, token, secret = key.split(":")
    values = {
        "oauth_version": "1.0",
        "oauth_signature_method": "PLAINTEXT",
        "oauth_consumer_key": consumer,
        "oauth_token": token,
        "oauth_signature": f"&{secret}",
        "oauth_nonce": uuid.uuid4().hex,
        "oauth_timestamp": str(int(time.time())),
    }
    return "OAuth " + ", ".join(f'{name}="{quote(value, safe="")}"' for name, value in values.items())
