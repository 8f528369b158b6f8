"""The exceptions of the driver layer, and user-facing formatting of OS errors."""

import errno
import os
import re

_ADVICE = {
    errno.ENOSPC: "free up disk space on this server",
    errno.EDQUOT: "increase the disk's `size` or delete some of its files",
}
_REMEDY = re.compile(r" \[hint: ([^][]*)\]")


class DriverError(Exception):
    """An operation on this host failed. The message names the object and includes the underlying error."""


class InvalidSetting(DriverError):
    """A configured value does not fit this host, for example because the path that it names is missing (HTTP 400)."""


class RestoreRefused(DriverError):
    """A volume's files cannot be replaced. They are unchanged, so there is nothing to finish or retry."""


def format_os_error(error: OSError) -> str:
    """Return an `OSError`'s message without the errno, followed by a remedy if one is known."""
    message = error.strerror or str(error)
    advice = _ADVICE.get(error.errno or 0)
    return f"{message}: {advice}" if advice else message


def with_remedy(message: str, remedy: str) -> str:
    """Attach a remedy to a message that clients compare literally. The API moves it to a field of its own.

    The remedy is part of the text, and not an attribute of an exception, so that it survives when the message is
    quoted in another error, stored in a record or logged.
    """
    return f"{message} [hint: {remedy.replace('[', '(').replace(']', ')')}]" if remedy else message


def split_remedy(text: str) -> tuple[str, str]:
    """Return a text without the remedies of `with_remedy`, and those remedies, which may be ""."""
    return _REMEDY.sub("", text), ". ".join(dict.fromkeys(_REMEDY.findall(text)))


def is_lack_of_space(error: Exception) -> bool:
    """Return whether an error says that a pool or a quota is full. Programs say that only in their output."""
    phrases = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT), "out of space", "space quota exceeded")
    return any(phrase in str(error) for phrase in phrases)
