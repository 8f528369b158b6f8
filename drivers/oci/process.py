"""Resolve the command, user, directory and environment of an application from its keys and its image's defaults.

Functions take the instance's expanded configuration, and raise InvalidSetting. Those that take a `Root` block.
"""

import os
import shlex
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import PurePosixPath

from lxdnode.drivers.config import is_false
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.process import signal_number
from lxdnode.drivers.oci import invocation
from lxdnode.drivers.oci.config import ImageConfig, application_of
from lxdnode.drivers.oci.invocation import DEFAULT_PATH, MAX_DATABASE_SIZE, User, checked_value

_S6_OVERLAY = "/package/admin/s6-overlay"
"""An image that has this directory needs PID 1 too: its entry point may be a script that ends with `exec /init`."""
_MAX_COMMAND_LENGTH = 16384
_MAX_PATH_LENGTH = 4095
_MAX_SEARCHED_DIRECTORIES = 1024
_MAX_SYMLINKS = 8


def check_command(value: str) -> None:
    """Raise ValueError unless a value is a command with a shell's quoting."""
    if len(value) > _MAX_COMMAND_LENGTH or "\0" in value:
        raise ValueError(f"A command can have at most {_MAX_COMMAND_LENGTH} characters, and no NUL")
    if value and not shlex.split(value):
        raise ValueError("The command is empty")


def check_variable_names(value: str) -> None:
    """Raise ValueError unless a value has names of variables, with a shell's quoting."""
    if len(value) > _MAX_COMMAND_LENGTH or "\0" in value:
        raise ValueError(f"The names can have at most {_MAX_COMMAND_LENGTH} characters, and no NUL")
    if not all(name and "=" not in name for name in shlex.split(value)):
        raise ValueError('A variable needs a name without "="')


def check_directory(value: str) -> None:
    """Raise ValueError unless a value is an absolute path."""
    if value and (not value.startswith("/") or "\0" in value):
        raise ValueError("The directory must be an absolute path")


def check_signal(value: str) -> None:
    """Raise ValueError unless a value is the name or the number of a signal."""
    if value and not signal_number(value):
        raise ValueError(f'Unknown signal "{value}". Use a name such as SIGINT, or a number')


def _image(config: Mapping[str, str]) -> ImageConfig:
    return application_of(config) or ImageConfig()


def image_environment(config: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the image sets, and those of `oci.empty_variables`. A system container has none."""
    image = application_of(config)
    if image is None:
        return {}
    entries = (entry.partition("=") for entry in image.env or () if "\0" not in entry)
    empty = checked_value(config, "oci.empty_variables", check_variable_names)
    return {name: value for name, _, value in entries if name} | dict.fromkeys(shlex.split(empty), "")


def arguments(config: Mapping[str, str]) -> list[str]:
    """Return the entry point followed by the command, from the keys or else from the image."""
    image = _image(config)
    return invocation.arguments(config, image.entrypoint or (), image.cmd or ())


def is_pid_1(config: Mapping[str, str], program: str, *, has_s6: bool) -> bool:
    """Return whether the application replaces our init. `program` is the path of its first argument."""
    if is_false(config.get("oci.init")) or (has_s6 and not config.get("oci.entrypoint")):
        return True
    return invocation.is_init_system(program, arguments(config))


def directory(config: Mapping[str, str]) -> str:
    """Return the absolute working directory."""
    return str(PurePosixPath("/", config.get("oci.cwd") or _image(config).working_dir or ""))


def volume_paths(config: Mapping[str, str]) -> list[str]:
    """Return the image's `VOLUME` paths."""
    return list(_image(config).volumes or ())


def stop_signal(config: Mapping[str, str]) -> int:
    """Return the number of the signal that asks the application to exit."""
    given = checked_value(config, "oci.stop_signal", check_signal) or _image(config).stop_signal or "SIGTERM"
    if number := signal_number(given):
        return number
    raise InvalidSetting(f'The image has the unknown stop signal "{given}". Correct it in image.oci.config')


def user(root: Root, config: Mapping[str, str]) -> User:
    """Look up the user and groups in the container."""
    passwd = _read_database(root, "/etc/passwd")
    return invocation.find_user(config, _image(config).user or "", passwd, _read_database(root, "/etc/group"))


def _read_database(root: Root, path: str) -> str:
    """Return the text of /etc/passwd or /etc/group, which need not exist."""
    try:
        for _ in range(_MAX_SYMLINKS):
            if root.status(path).type == "symlink":
                path = str(PurePosixPath(path).parent / root.read_link(path))
        return root.read(path, MAX_DATABASE_SIZE).decode(errors="replace")
    except FileNotFoundError:
        return ""


def encode(root: Root, config: Mapping[str, str], account: User, variables: Mapping[str, str]) -> bytes:
    """Return the command file for `init.c`. `variables` override the default PATH and HOME."""
    command = arguments(config)
    environment = {"PATH": DEFAULT_PATH, "HOME": account.home, **variables}
    program = _find_program(root, command[0], directory(config), environment["PATH"])
    if not program:
        raise _missing_program(config)
    is_init = is_pid_1(config, program, has_s6=root.exists(_S6_OVERLAY))
    fields: list[object] = [int(is_init), account.uid, account.gid, directory(config), program]
    for values in (account.groups, command, [f"{name}={value}" for name, value in environment.items()]):
        fields += [len(values), *values]
    fields.append(config.get("oci.domainname", ""))
    if any("\0" in str(field) for field in fields):
        raise InvalidSetting("The command, working directory and environment must not contain NUL bytes")
    return "".join(f"{field}\0" for field in fields).encode()


def _missing_program(config: Mapping[str, str]) -> InvalidSetting:
    key = "oci.entrypoint"
    if not config.get(key) and config.get("oci.command") and _image(config).entrypoint in (None, (), ("",)):
        key = "oci.command"
    # The keys are secret. A first word may be an assignment, as in a shell.
    name = f"for the first word of {key}" if config.get(key) else f'"{arguments(config)[0]}"'
    return InvalidSetting(f"The container has no executable file {name}. Set {key} to another command")


def _find_program(root: Root, name: str, working_directory: str, search_path: str) -> str:
    """Return the path of an executable file, or "" if there is none."""
    if max(len(name), len(working_directory)) > _MAX_PATH_LENGTH:
        raise InvalidSetting(f"The program and the working directory can have at most {_MAX_PATH_LENGTH} characters")
    parents = [""] if "/" in name else search_path.split(":")
    if len(parents) > _MAX_SEARCHED_DIRECTORIES:
        raise InvalidSetting(f"PATH can have at most {_MAX_SEARCHED_DIRECTORIES} directories. Set environment.PATH")
    for parent in parents:
        path = str(PurePosixPath(working_directory, parent, name))
        with suppress(OSError), root.open_path(path) as descriptor:
            mode = os.fstat(descriptor).st_mode
            if stat.S_ISREG(mode) and mode & 0o111:
                return path
    return ""
