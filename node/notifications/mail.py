"""Send a message by email."""

import smtplib
import socket
import ssl
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import format_datetime, make_msgid

import trio

from lxdnode.drivers.config import split_list
from lxdnode.node.errors import NodeError
from lxdnode.node.http import client
from lxdnode.node.notifications.channels import setting
from lxdnode.node.notifications.messages import Message, describe, describe_omitted
from lxdnode.node.records.notifications import Channel
from lxdnode.node.tls.fingerprint import fingerprint_of

_PORTS = {"starttls": 587, "tls": 465, "none": 25}
_SOCKET_TIMEOUT = 20.0


async def send(channel: Channel, message: Message) -> list[str]:
    """Send a message through the channel's mail server, and return the recipients that the server refused.

    Raises:
        NodeError: The server has not accepted the message for any recipient. The error's text has no secret.
    """
    session = _Session(channel, await client.tls_context(client.pin(setting(channel, "certificate"))))
    try:
        return await trio.to_thread.run_sync(session.send, message, abandon_on_cancel=True)
    except (OSError, UnicodeError) as error:
        reason = _reason(error).replace(setting(channel, "smtp.password") or "\0", "(hidden)")
        raise NodeError(f"mail server {setting(channel, 'smtp.host')}: {reason[:300]}") from None
    finally:
        session.abort()


class _Session:
    """One conversation with a mail server, in a thread."""

    def __init__(self, channel: Channel, context: ssl.SSLContext) -> None:
        self._channel = channel
        self._context = context
        self._smtp: smtplib.SMTP | None = None

    def send(self, message: Message) -> list[str]:
        channel = self._channel
        security = setting(channel, "smtp.security")
        address = setting(channel, "smtp.host"), int(setting(channel, "smtp.port") or _PORTS[security])
        if security == "tls":
            self._smtp = smtplib.SMTP_SSL(*address, timeout=_SOCKET_TIMEOUT, context=self._context)
        else:
            self._smtp = smtplib.SMTP(*address, timeout=_SOCKET_TIMEOUT)
        with closing(self._smtp) as smtp:
            if security == "starttls":
                smtp.starttls(context=self._context)
            if pin := client.pin(setting(channel, "certificate")):
                assert isinstance(smtp.sock, ssl.SSLSocket)
                if fingerprint_of(smtp.sock.getpeercert(binary_form=True) or b"") != pin:
                    raise OSError('it presented another certificate than the one in the key "certificate"')
            if username := setting(channel, "smtp.username"):
                smtp.login(username, setting(channel, "smtp.password"))
            refused = smtp.send_message(_email(channel, message))
            with suppress(OSError):  # The message has been accepted.
                smtp.quit()
        return sorted(refused)

    def abort(self) -> None:
        """End the thread, which a server could otherwise keep by responding slowly."""
        if self._smtp is not None and (connection := self._smtp.sock) is not None:
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)  # An SSLSocket's method would turn TLS off first.


def _email(channel: Channel, message: Message) -> EmailMessage:
    sender = setting(channel, "email.from")
    mail = EmailMessage()
    mail["From"] = sender
    mail["To"] = ", ".join(split_list(setting(channel, "email.to")))
    mail["Subject"] = message.title
    mail["Date"] = format_datetime(message.sent_at)
    mail["Message-ID"] = make_msgid(domain=sender.rpartition("@")[2])
    mail["Auto-Submitted"] = "auto-generated"
    paragraphs = [describe(item) for item in message.items]
    if message.omitted:
        paragraphs.append(describe_omitted(message.omitted))
    mail.set_content("\n\n".join([*paragraphs, f"Sent by lxd-node on {message.sender}."]), cte="quoted-printable")
    return mail


def _reason(error: Exception) -> str:
    if isinstance(error, smtplib.SMTPAuthenticationError):  # The response could quote the encoded password.
        return f"it refused the login with code {error.smtp_code}"
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        code, text = next(iter(error.recipients.values()))
        return f"it refused all recipients: {code} {text.decode(errors='replace')}"
    if isinstance(error, smtplib.SMTPResponseException):
        text = error.smtp_error if isinstance(error.smtp_error, bytes) else error.smtp_error.encode()
        return f"it responded: {error.smtp_code} {text.decode(errors='replace')}"
    return str(error).removesuffix(".") or "timed out"
