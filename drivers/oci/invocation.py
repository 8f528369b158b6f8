"""The rules for an application's command, user and host name, which the daemon shares with `lxd-node compose`.

A client has none of the daemon's dependencies, so this module needs only the standard library. Functions take the
instance's expanded configuration, and raise InvalidSetting.
"""

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from lxdnode.drivers.errors import InvalidSetting

TOOLS = "/dev/.lxd-node"
"""Where the container sees `init`, its `command` file, `busybox` and `network.sh`."""
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SYSTEM_INITS = tuple(
    f"{parent}/{name}"
    for parent in (*DEFAULT_PATH.split(":"), "/lib/systemd", "/usr/lib/systemd")
    for name in ("init", "openrc-init", "runit-init", "systemd")
)
"""These work only as PID 1. They count as arguments too, because a script may end with `exec "$@"`.

Distributions merge `bin` and `sbin` in different ways, so every directory of programs counts.
"""
_INITS = (*_SYSTEM_INITS, "/init", "/s6-init")
MAX_DATABASE_SIZE = 1 << 20
"""Bytes of /etc/passwd and /etc/group that are read."""
_NUMBER = re.compile(r"[0-9]{1,10}")


@dataclass(frozen=True)
class User:
    """The IDs of an application in its container, and its home directory."""

    uid: int
    gid: int
    groups: list[int]
    home: str


def check_account(value: str) -> None:
    """Raise ValueError unless a value is the ID or the name of a user or a group."""
    is_id = _NUMBER.fullmatch(value) and int(value) < 1 << 32
    if value and not is_id and not re.fullmatch(r"[A-Za-z_][\w.$-]{0,63}", value, re.ASCII):
        raise ValueError("Use a number below 4294967296, or a name from the image's /etc/passwd or /etc/group")


def check_host_name(value: str) -> None:
    """Raise ValueError unless the kernel and /etc/hosts can have a value as a host name or a domain name."""
    if value and not re.fullmatch(r"\w[\w.-]{0,63}", value, re.ASCII):
        raise ValueError("Use at most 64 letters, digits, dots, hyphens and underscores")


def host_name(config: Mapping[str, str], instance: str) -> str:
    """Return the host name of the application whose instance has the name `instance`."""
    return checked_value(config, "oci.hostname", check_host_name) or instance


def own_names(config: Mapping[str, str], instance: str) -> list[str]:
    """Return the names of an application's own address in /etc/hosts. The first is what `hostname -f` prints."""
    name = host_name(config, instance)
    domain = checked_value(config, "oci.domainname", check_host_name)
    return list(dict.fromkeys([f"{name}.{domain}" if domain else name, name, name.partition(".")[0]]))


def checked_value(config: Mapping[str, str], key: str, check: Callable[[str], None]) -> str:
    """Return the value of a key after validating it again, because an import can bring any value."""
    value = config.get(key, "")
    try:
        check(value)
    except ValueError as error:
        raise InvalidSetting(f"Invalid {key}: {error}") from None
    return value


def arguments(config: Mapping[str, str], image_entrypoint: Sequence[str], image_command: Sequence[str]) -> list[str]:
    """Return the entry point followed by the command. As in Docker, another entry point drops the image's command."""
    entrypoint = _words(config, "oci.entrypoint")
    command = _words(config, "oci.command")
    if not entrypoint:
        entrypoint = [] if list(image_entrypoint) == [""] else list(image_entrypoint)  # [""] clears a base image's.
        command = command or list(image_command)
    if not entrypoint and not command:
        raise InvalidSetting("The image has no entry point or command. Set oci.entrypoint")
    return entrypoint + command


def _words(config: Mapping[str, str], key: str) -> list[str]:
    try:
        return shlex.split(config.get(key, ""))
    except ValueError as error:
        raise InvalidSetting(f"Invalid value for {key}: {error}") from None


def is_init_system(program: str, command: Sequence[str]) -> bool:
    """Return whether a command works only as PID 1. `program` is the path of its first argument."""
    if program in _INITS or PurePosixPath(program).name == "systemd":
        return True
    return any(argument in _SYSTEM_INITS for argument in command)


def find_user(config: Mapping[str, str], image_user: str, passwd: str, group_file: str) -> User:
    """Look up the user in the texts of /etc/passwd and /etc/group. As in Docker, an explicit group excludes others."""
    name, _, group = (config.get("oci.uid") or image_user).partition(":")
    group = config.get("oci.gid") or group
    accounts = [row for row in _rows(passwd, 6) if _NUMBER.fullmatch(row[3])]
    groups = _rows(group_file, 4)
    uid = _id(name or "0", accounts, "user", "oci.uid")
    account = next((row for row in accounts if int(row[2]) == uid), None)
    home = account[5] if account else "/"
    if group or account is None:
        gid = _id(group or "0", groups, "group", "oci.gid")
        return User(uid, gid, [gid], home)
    gid = int(account[3])
    return User(uid, gid, sorted({gid, *(int(row[2]) for row in groups if account[0] in row[3].split(","))}), home)


def _id(name: str, rows: list[list[str]], kind: str, key: str) -> int:
    if _NUMBER.fullmatch(name):
        return int(name)
    if row := next((row for row in rows if row[0] == name), None):
        return int(row[2])
    raise InvalidSetting(f'The {kind} "{name}" does not exist in the image. Set {key}')


def _rows(database: str, columns: int) -> list[list[str]]:
    """Return the valid rows in the text of /etc/passwd or /etc/group."""
    rows = (line.split(":") for line in database.splitlines())
    return [row for row in rows if len(row) >= columns and _NUMBER.fullmatch(row[2])]
