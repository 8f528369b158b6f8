"""Post a message to a webhook."""

import html
import ssl
from base64 import b64encode
from collections.abc import AsyncGenerator
from contextlib import aclosing
from urllib.parse import unquote, urlsplit

import msgspec

from lxdnode.node.errors import NodeError
from lxdnode.node.http import client
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.notifications.channels import setting
from lxdnode.node.notifications.messages import Message
from lxdnode.node.records.notifications import Channel

_RESPONSE_LIMIT = 1 << 20


async def send(channel: Channel, message: Message, proxies: Proxies) -> None:
    """Post a message. Redirects are not followed.

    Raises:
        NodeError: The receiver has not responded with a status from 200 to 299. The text has no part of the URL, and
            nothing from the response, which may quote the URL.
    """
    url = setting(channel, "webhook.url")
    # A warning may quote what a tenant wrote, and Slack would turn <!channel> or <URL|TEXT> into a mention or a link.
    text = html.escape(message.text, quote=False)
    is_full = setting(channel, "webhook.format") == "full"
    body = msgspec.json.encode(msgspec.structs.replace(message, text=text) if is_full else {"text": text})
    headers = {"content-type": "application/json", "content-length": str(len(body))}
    if authorization := setting(channel, "webhook.authorization") or _basic_authorization(url):
        headers["authorization"] = authorization
    options = client.ConnectionOptions(setting(channel, "certificate"), proxies)
    try:
        async with aclosing(_once(body)) as chunks:
            response = await client.post(url, options, headers, chunks, limit=_RESPONSE_LIMIT)
    except NodeError as error:
        raise NodeError(_reason(error)) from None
    if response.status not in range(200, 300):
        raise NodeError(f"the webhook responded with status {response.status}")


async def _once(body: bytes) -> AsyncGenerator[bytes, None]:
    yield body


def _basic_authorization(url: str) -> str:
    parts = urlsplit(url)
    if parts.username is None:
        return ""
    return "Basic " + b64encode(f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()).decode()


def _reason(error: NodeError) -> str:
    """Describe a failed request by its causes. The texts of the errors have the URL or its host."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLError | client.PinMismatch):
            return "the TLS handshake with the webhook failed, or its certificate is not trusted"
        if isinstance(cause, ConnectionRefusedError):
            return "the webhook's server refused the connection"
        cause = cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause.__cause__
    if isinstance(error, client.ConnectionFailed):
        return "the webhook's server cannot be resolved or reached"
    return "the webhook's server or the proxy gave no valid response"
