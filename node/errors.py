"""Exceptions for rejected and failed requests. The API layer maps them to HTTP status codes.

Each message should name the object and the remedy. An error that LXD also has uses LXD's wording, and
gets its remedy from `with_remedy`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from lxdnode.drivers.errors import DriverError, format_os_error, split_remedy, with_remedy


class NodeError(Exception):
    """Base class of daemon errors. Raised directly when the requested work fails (HTTP 500)."""


class Invalid(NodeError):
    """The request is invalid, and retrying will not help (HTTP 400)."""


class Unauthorized(NodeError):
    """The client must log in at the identity provider, or refresh its token (HTTP 401)."""

    def __init__(self, message: str = "The OIDC token is missing or has expired: log in again") -> None:
        super().__init__(message)


class Forbidden(NodeError):
    """The action is not permitted, either for this client or for anyone (HTTP 403)."""

    def __init__(self, message: str = "not authorized") -> None:
        super().__init__(message)


class NotFound(NodeError):
    """The requested object does not exist (HTTP 404)."""

    def __init__(self, message: str = "not found") -> None:
        super().__init__(message)


class AlreadyExists(NodeError):
    """The name or resource is already in use (HTTP 409)."""

    def __init__(self, message: str = "already exists") -> None:
        super().__init__(message)


class PreconditionFailed(NodeError):
    """The object has changed since the client read it (HTTP 412)."""


class TooLarge(NodeError):
    """The request, or the record that it would create, exceeds the size limit (HTTP 413)."""


class CommandRefused(NodeError):
    """A guest has refused to run a command. The message comes from the guest, and may quote the command."""


class CommandFailed(NodeError):
    """A command in a guest has failed.

    Its `output` is kept apart from the message, because only a client that could have run the command may see it.
    """

    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


class OverBudget(NodeError):
    """The client has too much unfinished work, and can retry when some has ended (HTTP 429)."""


class NotImplementedHere(NodeError):
    """The request is valid in LXD's API but not implemented by this server (HTTP 501)."""

    def __init__(self, message: str = "not implemented") -> None:
        super().__init__(message)


class Unavailable(NodeError):
    """Temporary failure: no quorum, an offline member, or a daemon that is starting or stopping (HTTP 503)."""


class NoSpace(NodeError):
    """A pool has no room for a replica (HTTP 507).

    One member sends this error to another. The message is "<bytes> <pool name>", where <bytes> is an upper bound of the
    pool's free space once the refused transfer is deleted.
    """


class Superseded(NodeError):
    """The work no longer applies, because its object changed, or moved to another member, while the work waited."""


def not_found(noun: str, name: str) -> NotFound:
    """Return LXD's error for a missing object, such as a "Storage pool". `name` appears only in the error's remedy."""
    return NotFound(with_remedy(f"{noun} not found", f'Check the name "{name}"'))


def instance_busy(action: str) -> NodeError:
    """Return LXD's error for an instance on which another action, such as "create", is running."""
    remedy = 'Wait for its result, or roll it back with "lxd-node operation delete"' if action == "image update" else ""
    return NodeError(with_remedy(f'Instance is busy running a "{action}" operation', remedy))


def has_moved(noun: str, name: str) -> Superseded:
    """Return the error for work on an object, such as an "Instance", that now belongs to another member."""
    return Superseded(f"{noun} '{name}' has just moved to another member. Repeat the command")


def was_renamed(noun: str, old: str, new: str) -> Superseded:
    """Return the error for a request whose object was renamed while the request waited."""
    return Superseded(f"{noun} '{old}' has just been renamed to '{new}'. Repeat the command")


def volume_failing_over(name: str) -> Superseded:
    """Return the error for work on a custom volume that is on its way to another member."""
    return Superseded(
        f'Storage volume "{name}" is failing over to another member. Try again when the failover has finished'
    )


@contextmanager
def error_context(prefix: str) -> Iterator[None]:
    """Put `prefix` and a colon before the message of a NodeError, as LXD does to name the step that failed."""
    try:
        yield
    except NodeError as error:
        error.args = (f"{prefix}: {error}",)
        raise


def error_fields(field: str, text: str) -> dict[str, str]:
    """Return the fields of a response or an operation for an error: `field`, and `remedy` if there is one."""
    message, remedy = split_remedy(text)
    return {field: message, "remedy": remedy} if remedy else {field: message}


def first_exception(error: BaseException) -> BaseException:
    """Unwrap nested exception groups and return the first exception inside."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def is_internal_error(error: BaseException) -> bool:
    """Return whether an exception indicates a bug in lxd-node rather than an expected daemon, driver or OS error."""
    return not isinstance(error, NodeError | DriverError | OSError)


def error_message(error: BaseException, work: str = "") -> str:
    """Return the client-facing message for an exception.

    Internal errors get a generic message. OS errors omit the errno, and are prefixed with the file name or else with
    `work`. Undecodable bytes become `?`, because JSON cannot carry them.
    """
    if is_internal_error(error):
        return "Internal error in lxd-node: see the log of this server for details"
    message = str(error) or type(error).__name__
    if isinstance(error, OSError) and error.strerror:
        message = ": ".join(str(part) for part in (error.filename or work, format_os_error(error)) if part)
    return message.encode(errors="replace").decode()
