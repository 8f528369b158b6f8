"""The exceptions of the driver layer, and user-facing formatting of OS errors."""

import errno

_ADVICE = {
    errno.ENOSPC: "free up disk space on this server",
    errno.EDQUOT: "increase the disk's `size` or delete some of its files",
}


class DriverError(Exception):
    """An operation on this host failed. The message names the object and includes the underlying error."""


class RestoreRefused(DriverError):
    """A volume's files cannot be replaced. They are unchanged, so there is nothing to finish or retry."""


def format_os_error(error: OSError) -> str:
    """Return an `OSError`'s message without the errno, followed by a remedy if one is known."""
    message = error.strerror or str(error)
    advice = _ADVICE.get(error.errno or 0)
    return f"{message}: {advice}" if advice else message
