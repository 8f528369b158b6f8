"""Request and response types of notification channels."""

from datetime import datetime

import msgspec

from lxdnode.api.types.bounds import Name


class NotificationChannelPut(msgspec.Struct):
    """The writable fields of a channel. PATCH keeps a null description. A secret that is `(hidden)` is kept."""

    description: str | None = None
    config: dict[str, str] = {}


class NotificationChannelsPost(NotificationChannelPut):
    """Request body to create a notification channel. `type` is `webhook` or `email`."""

    name: Name = ""
    type: str = ""


class NotificationChannel(msgspec.Struct):
    """A notification channel. The secrets in `config` have the value `(hidden)`.

    Attributes:
        status: `Failing` if the latest attempt to send has failed, and otherwise `Ready`.
        error: Why that attempt has failed.
        last_sent_at: When the leader last delivered a message, or null. Tests do not count.
    """

    name: str
    type: str
    description: str
    config: dict[str, str]
    status: str
    error: str
    last_sent_at: datetime | None


class NotificationTest(msgspec.Struct):
    """The result of a test. `location` is the member that has sent the message."""

    location: str
