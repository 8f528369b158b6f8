"""The `healthcheck.*` keys of instances, and the check that they define together with an image's `HEALTHCHECK`."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from lxdnode.drivers.config import Key, between, boolean, is_false
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci.config import Healthcheck, application_of

_MIN_IMAGE_INTERVAL = 5
"""Fewest seconds between the probes that an image asks for. Tenants can edit its properties."""
_MAX_NUMBER = 3600
_MAX_COMMAND_LENGTH = 4096
_NANOSECONDS = 10**9
_port = between("port", 1, 65535)


def _command(value: str) -> None:
    try:
        if len(value) > _MAX_COMMAND_LENGTH or "\0" in value or (value and not shlex.split(value)):
            raise ValueError(f"expected a program and its arguments, in at most {_MAX_COMMAND_LENGTH} characters")
    except ValueError as error:
        raise ValueError(f"Invalid healthcheck.command: {error}") from None


def _port_and_path(value: str) -> None:
    if value and not re.fullmatch("[0-9]+(/[!-~]{0,1000})?", value):
        raise ValueError("Invalid healthcheck.http: expected a port and an optional path, such as 8080/healthz")
    _port(value.partition("/")[0])


_NUMBERS = {
    "failure_count": (1, 3, "Consecutive failed probes after which the instance is unhealthy"),
    "interval": (1, 10, "Seconds between probes"),
    "start_period": (0, 60, "Seconds after a start in which failures do not count, until the first success"),
    "timeout": (1, 30, "Seconds after which a probe has failed"),
}
"""The minimum, default and description of each number."""
KEYS = (
    Key("healthcheck", boolean, "true", live=True, doc="`false` turns off the health check, also that of the image"),
    Key(
        "healthcheck.command",
        _command,
        live=True,
        secret=True,
        doc="Program and shell-quoted arguments that must exit with 0",
    ),
    Key("healthcheck.http", _port_and_path, live=True, doc="`PORT[/PATH]` that must answer a GET with 2xx or 3xx"),
    Key("healthcheck.tcp", _port, live=True, doc="Port that must accept a connection"),
    *(
        Key(f"healthcheck.{name}", between(name, minimum, _MAX_NUMBER), str(default), live=True, doc=doc)
        for name, (minimum, default, doc) in _NUMBERS.items()
    ),
)


@dataclass(frozen=True, kw_only=True)
class Check:
    """A health check, with the meanings of the keys. Each of `command`, `tcp` and `http` that is set must pass."""

    command: tuple[str, ...]
    tcp: int
    http: str
    failure_count: int
    interval: int
    start_period: int
    timeout: int


def check_of(config: Mapping[str, str]) -> Check | None:
    """Return the health check of an expanded configuration, or None if it has none or an import left it invalid."""
    if is_false(config.get("healthcheck")):
        return None
    given = {key: config[key.name] for key in KEYS if config.get(key.name)}
    values = {key.name.removeprefix("healthcheck."): value for key, value in given.items()}
    has_own = bool(values.keys() & {"command", "http", "tcp"})
    try:
        for key, value in given.items():
            key.kind(value)
        application = None if has_own else application_of(config)
    except (ValueError, InvalidSetting):
        return None
    image = (application.healthcheck if application else None) or Healthcheck()
    if not has_own and not _image_command(image):
        return None
    defaults = {name: default for name, (_minimum, default, _doc) in _NUMBERS.items()} | _image_numbers(image)
    return Check(
        command=tuple(shlex.split(values.get("command", ""))) or _image_command(image),
        tcp=int(values.get("tcp", 0)),
        http=values.get("http", ""),
        **{name: int(values.get(name, default)) for name, default in defaults.items()},
    )


def _image_command(image: Healthcheck) -> tuple[str, ...]:
    match image.test:
        case ("CMD", *command):
            return tuple(command)
        case ("CMD-SHELL", script):
            return ("/bin/sh", "-c", script)
    return ()


def _image_numbers(image: Healthcheck) -> dict[str, int]:
    durations = {"interval": image.interval, "start_period": image.start_period, "timeout": image.timeout}
    numbers = {name: ((duration or 0) + _NANOSECONDS - 1) // _NANOSECONDS for name, duration in durations.items()}
    numbers["failure_count"] = image.retries or 0
    if numbers["interval"]:
        numbers["interval"] = max(numbers["interval"], _MIN_IMAGE_INTERVAL)
    return {name: min(number, _MAX_NUMBER) for name, number in numbers.items() if number > 0}
