"""The configuration keys of notification channels, and the transaction functions that change channels."""

import re
import time
import uuid
from collections.abc import Mapping
from urllib.parse import urlsplit

from msgspec.structs import replace

from lxdnode.drivers.config import (
    HIDDEN,
    InvalidKey,
    Key,
    Table,
    accepts,
    boolean,
    hostname,
    one_of,
    port,
    split_list,
    without_empty,
)
from lxdnode.node.errors import Invalid
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.notifications import CHANNELS, SEVERITIES, Channel
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_MAX_CHANNELS = 32
_MAX_VALUE_LENGTH = 8192
_MAX_SECONDS = 3600
_ADDRESS = re.compile(r"[\w.!#$%&'*+/=?^`{|}~-]+@[\w.-]+", re.ASCII)


def _url(value: str) -> None:
    try:
        parts = urlsplit(value)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:  # Its text quotes the URL.
        is_valid = False
    if not (is_valid and re.fullmatch("[!-~]+", value)):
        raise ValueError("it must be an http or https URL with a host, in ASCII and without spaces")


def _ascii(value: str) -> None:
    if not re.fullmatch("[!-~]([ -~]*[!-~])?", value):
        raise ValueError("it must consist of printable ASCII characters, without a space at either end")


def _host(value: str) -> None:
    if not re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?|[0-9a-fA-F.]*(:[0-9a-fA-F.]*){2,7}", value, re.ASCII):
        raise ValueError("it must be a host name or an IP address. Set the port in smtp.port")


def _address(value: str) -> None:
    if not _ADDRESS.fullmatch(value):
        raise ValueError(f'"{value}" is not an email address such as ops@example.com')


def _addresses(value: str) -> None:
    for address in split_list(value):
        _address(address)


def _label(value: str) -> None:
    if len(value) > 100 or not value.isprintable():
        raise ValueError("it must be one line of at most 100 characters")


def _certificate(value: str) -> None:
    try:
        fingerprint_of_pem(value)
    except ValueError:
        raise ValueError("it must be a certificate in PEM format") from None


@accepts("integer")
def _seconds(value: str) -> None:
    if not (re.fullmatch("[0-9]{1,4}", value) and int(value) <= _MAX_SECONDS):
        raise ValueError(f"it must be a number of seconds from 0 to {_MAX_SECONDS}")


_COMMON = (
    Key("certificate", _certificate, doc="PEM certificate that the server must present, instead of one from a CA"),
    Key("ignore", doc="Comma-separated types of warnings that are not sent"),
    Key("interval", _seconds, "30", doc="Shortest time between two messages, in seconds"),
    Key("label", _label, doc="Name of the cluster in the messages. By default, the name of the sending member"),
    Key("resolved", boolean, "true", doc="Whether to send a message when a problem has ended"),
    Key("resolved.delay", _seconds, "60", doc="Seconds for which a problem must stay away to count as ended"),
    Key("severity", one_of(*SEVERITIES), "low", doc="Lowest severity that is sent. Failovers are always sent"),
    Key("user.*", doc="Free-form user data"),
)
_OWN_KEYS = {
    "webhook": (
        Key(
            "webhook.authorization",
            _ascii,
            secret=True,
            doc="Value of the Authorization header, such as `Bearer TOKEN`",
        ),
        Key("webhook.format", one_of("full", "text"), "full", doc="With `text`, the JSON has only the field `text`"),
        Key("webhook.url", _url, secret=True, doc="URL to which the messages are posted. Required"),
    ),
    "email": (
        Key("email.from", _address, doc="Address of the sender. Required"),
        Key("email.to", _addresses, doc="Comma-separated addresses of the recipients. Required"),
        Key("smtp.host", _host, doc="Name or address of the mail server. Required"),
        Key("smtp.password", _ascii, secret=True, doc="Password for the mail server"),
        Key("smtp.port", port, doc="Port of the mail server. By default 587, or 465 with `tls`, or 25 with `none`"),
        Key("smtp.security", one_of("starttls", "tls", "none"), "starttls", doc="How the connection is encrypted"),
        Key("smtp.username", _ascii, doc="User name for the mail server"),
    ),
}
KEYS = {
    type: Table(
        f'Invalid key "{{key}}" for a notification channel of type {type}',
        (*own, *_COMMON),
        invalid='Invalid value for notification channel key "{key}": {error}',
    )
    for type, own in _OWN_KEYS.items()
}
"""The configuration keys by the type of channel."""
SECRET_KEYS = frozenset(key.name for table in KEYS.values() for key in table if key.secret)
_REQUIRED = {"webhook": ("webhook.url",), "email": ("smtp.host", "email.from", "email.to")}


def setting(channel: Channel, name: str) -> str:
    """Return the value of a channel's key, which may be a secret, or its default."""
    key = KEYS[channel.type].find(name)
    assert key is not None, name
    return channel.secrets.get(name) or channel.config.get(name) or key.default


def redacted_config(channel: Channel) -> dict[str, str]:
    """Return a channel's configuration, with `HIDDEN` in place of each secret."""
    return channel.config | dict.fromkeys(channel.secrets, HIDDEN)


def url(name: str) -> str:
    """Return the API URL of a channel."""
    return lifecycle_events.url("notification-channels", name)


def exist(view: View) -> bool:
    """Return whether there is any channel."""
    return bool(view.raw_records(CHANNELS.name, ""))


def create(tx: Tx, name: str, type: str, description: str, config: Mapping[str, str]) -> None:
    """Create a channel. Raises Invalid or AlreadyExists."""
    try:
        hostname(name)
    except ValueError as error:
        raise Invalid(f"Invalid notification channel name: {error}") from None
    if type not in KEYS:
        raise Invalid('Invalid notification channel type: use "webhook" or "email"')
    if len(tx.raw_records(CHANNELS.name, "")) >= _MAX_CHANNELS:
        raise Invalid(f"There are {_MAX_CHANNELS} notification channels already. Delete one first")
    id = str(uuid.uuid4())
    tx.register_name(CHANNELS.kind, name, id, f'Notification channel "{name}" already exists')
    tx.put(CHANNELS, id, _configured(Channel(name=name, type=type, created_at=time.time()), description, config))


def update(tx: Tx, name: str, description: str, config: Mapping[str, str]) -> None:
    """Replace a channel's description and configuration. A secret with the value `HIDDEN` is kept."""
    id, old = tx.get_by_name(CHANNELS, name)
    if (new := _configured(old, description, config)) != old:
        tx.put(CHANNELS, id, new)


def delete(tx: Tx, name: str) -> None:
    """Delete a notification channel. The leader then forgets what was sent to that channel."""
    tx.delete(CHANNELS, tx.get_by_name(CHANNELS, name)[0])
    tx.release_name(CHANNELS.kind, name)


def _configured(old: Channel, description: str, given: Mapping[str, str]) -> Channel:
    kept = {key: old.secrets.get(key, "") for key in SECRET_KEYS if given.get(key) == HIDDEN}
    config = without_empty({**given, **kept})
    if any(len(value) > _MAX_VALUE_LENGTH for value in (description, *config.values())):
        raise Invalid(f"A value of a notification channel can have at most {_MAX_VALUE_LENGTH} characters")
    try:
        KEYS[old.type].validate(config)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    _check_complete(old.type, config)
    secrets = {key: config.pop(key) for key in sorted(SECRET_KEYS & config.keys())}
    return replace(old, description=description, config=config, secrets=secrets)


def _check_complete(type: str, config: Mapping[str, str]) -> None:
    if missing := [key for key in _REQUIRED[type] if key not in config]:
        raise Invalid(f"A notification channel of type {type} needs {', '.join(missing)}")
    if ("smtp.username" in config) != ("smtp.password" in config):
        raise Invalid("Set both smtp.username and smtp.password, or neither")
    webhook = urlsplit(config.get("webhook.url", ""))
    is_plain = config.get("smtp.security") == "none" or webhook.scheme == "http"
    if is_plain and "smtp.password" in config:
        raise Invalid("The password would be sent unencrypted. Set smtp.security to starttls or tls")
    if is_plain and "certificate" in config:
        raise Invalid(
            'A connection without TLS has no certificate to check. Unset the channel\'s key "certificate", or use TLS'
        )
    if webhook.username is not None and "webhook.authorization" in config:
        raise Invalid("Give either a user in webhook.url or webhook.authorization, not both")
