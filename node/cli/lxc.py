"""Run `lxc` for the commands that `lxd-node` does not implement, so that users need to learn only one command.

By itself, `lxc` would connect to LXD's socket. It is therefore always told the server that `lxd-node` has chosen.
Both programs read the current project of that server from the same configuration file.
"""

import os
import re
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

import click

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import remotes
from lxdnode.node.cli.arguments import current_project
from lxdnode.node.cli.client import CHOSEN_REMOTE, ApiError, Client, state_directory
from lxdnode.node.cli.overview import SUMMARIES

INSTANCE_COMMANDS = frozenset(
    "console copy delete exec export info pause publish rename restart restore snapshot start stop".split()
)
"""The commands of `lxc` whose first argument is an instance."""
COMMANDS = INSTANCE_COMMANDS | frozenset(
    "alias config file image import list monitor network operation profile query remote storage warning".split()
)
SUBCOMMANDS = {
    "cluster": tuple(
        "add edit enable evacuate get group list-tokens rename revoke-token role set unset update-certificate".split()
    ),
    "project": tuple("delete edit get info list rename set show switch unset".split()),
}
"""The subcommands that only `lxc` has, in the command groups that both programs have."""

SERVER_OPTIONS = ("--dir", "--remote", "--project")
_LAUNCH_OPTIONS = frozenset(
    "-c --config -p --profile -s --storage --pool -n --network --target -t --type -d --device --mode --target-project "
    "--publish -v --volume --env --address".split()
)
_WITH_VALUE = {
    "launch": _LAUNCH_OPTIONS,
    "move": _LAUNCH_OPTIONS - {"-v"},
    "exec": frozenset("--env --cwd --user --group --mode".split()),
}
"""The options that take a value in either program, for the commands whose arguments we look at."""
_APPLICATION_OPTIONS = frozenset("--publish --volume -v --env --protect --address --pool".split())
"""The options of `launch` that `lxc` lacks."""
_MOVE_OPTIONS = frozenset({*SERVER_OPTIONS, "--target", "--help", "-h"})
_FINGERPRINT = re.compile("[0-9a-f]{12,64}")


@dataclass(frozen=True)
class CommandLine:
    """The words after `lxd-node`.

    Attributes:
        names: The words that are not options or their values, beginning with the command.
        options: The last value of each option, or "" for a flag.
    """

    words: list[str]
    names: list[str]
    options: dict[str, str]


def parse(words: list[str]) -> CommandLine:
    """Parse a command line just enough to decide whether `lxd-node` or `lxc` runs it. Nothing is validated here."""
    names: list[str] = []
    options: dict[str, str] = {}
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if word == "--":
            names += rest
            break
        option, equals, value = word.partition("=")
        with_value = _WITH_VALUE.get(names[0], ()) if names else ()
        if word == "-" or not word.startswith("-"):
            names.append(word)
        elif word == "-e" and rest and "=" in rest[0] and not rest[0].startswith("-"):  # Otherwise it is --ephemeral.
            options["--env"] = rest.pop(0)
        elif word in SERVER_OPTIONS and rest:
            options[word] = rest.pop(0)
        # Some of these are flags in the other program, as `-v` is. They must not swallow a following --remote.
        elif option in with_value and not equals and rest and not rest[0].startswith("-"):
            options[option] = rest.pop(0)
        else:
            options[option] = value
    return CommandLine(words, names, options)


def end_of_name(words: list[str], count: int) -> int:
    """Return the position in `words` just after the first `count` words that are neither options nor their values.

    If there are fewer such words, return the length of `words`.
    """
    return next((end for end in range(len(words)) if len(parse(words[:end]).names) == count), len(words))


def is_alias(line: CommandLine) -> bool:
    """Return whether the command is one that the user has defined with `lxd-node alias add`."""
    return bool(line.names) and line.names[0] not in SUMMARIES and line.names[0] in remotes.read_configuration().aliases


def words_for_lxc(line: CommandLine) -> list[str] | None:
    """Return the arguments with which `lxc` runs a command line, or None if `lxd-node` runs the command itself.

    Raises:
        UsageError: `launch` has an image that needs `lxc`, and an option that `lxc` lacks.
    """
    match line.names:
        case [command, *_] if command in COMMANDS:
            return line.words
        case [group, command, *_] if command in SUBCOMMANDS.get(group, ()):
            return line.words
        case ["cluster", "restore", member]:  # Our command restores the database from a file.
            is_file = "/" in member or Path(member).is_file() or "--yes" in line.options
            return None if is_file and "--force" not in line.options else line.words
        case ["move", _name, *destination] if destination or line.options.keys() - _MOVE_OPTIONS:
            return line.words
        case ["launch", image, *_] if _launches_with_lxc(line, image):
            return _launch_words(line, image)
    return None


def _launches_with_lxc(line: CommandLine, image: str) -> bool:
    """Return whether the image is on an image server or in the cluster, as opposed to in an OCI registry."""
    if line.options.keys() & {"--help", "-h"}:
        return False
    if line.options.keys() & {"--vm", "--empty"}:
        return True
    remote, alias = remotes.split_prefix(image)
    if remote is not None:
        # Docker's tags have no slash, and its registries have a numeric port. `ubuntu:24.04` is Docker's image,
        # because the remotes that are built into lxc are not in its configuration.
        is_no_tag = "/" in alias and not alias.partition("/")[0].isdigit()
        return is_no_tag or remote in remotes.read_configuration().remotes
    if line.options.keys() & _APPLICATION_OPTIONS or line.names[3:]:
        return False
    return bool(_FINGERPRINT.fullmatch(image)) or _has_alias(line, image)


def _has_alias(line: CommandLine, alias: str) -> bool:
    if any(remotes.split_prefix(name)[0] is not None for name in line.names[2:]):
        return False  # lxc would look for the alias on another server than the one that gets the instance.
    return any(entry["name"] == alias for entry in _get(line, "images/aliases"))


def _get(line: CommandLine, path: str) -> Any:
    """Return the object or objects at a path below /1.0, from the server and project of a command line."""
    with _server_context(line) as context:
        context.meta[CHOSEN_REMOTE] = remotes.chosen_remote(context)
        project = line.options.get("--project") or current_project()
        client = Client(state_directory(line.options.get("--dir")))
        return client.request("GET", f"/1.0/{path}?recursion=1&project={quote(project, safe='')}")


def name_is_taken(name: str) -> ApiError:
    """Return the error for launching an instance whose name is in use. It replaces LXD's unclear text from the API."""
    info = shell_command("lxd-node info", name)
    return ApiError(f"An instance named {name} already exists. Choose another name, or look at it with: {info}")


def _check_new_name(line: CommandLine) -> None:
    if len(line.names) != 3 or ":" in line.names[2] or not line.names[2]:
        return
    try:
        _get(line, f"instances/{quote(line.names[2], safe='')}")
    except ApiError:  # The name is free, or lxc will report the problem.
        return
    raise name_is_taken(line.names[2])


def command_instead_of(option: str, name: str) -> str:
    """Return the command that does for the existing instance `name` what an option of our `launch` would have done."""
    device = shell_command("lxd-node config device add", name)
    protect = shell_command("lxd-node protect", name)
    commands = {
        "--publish": f"{device} http proxy listen=tcp:0.0.0.0:HOST_PORT connect=tcp:127.0.0.1:PORT",
        "--env": shell_command("lxd-node config set", name, "environment.NAME=VALUE"),
        "--protect": protect,
        "--address": f"{protect} --address ADDRESS",
    }
    return commands.get(option, f"{device} data disk pool=POOL source=VOLUME path=PATH")


def _launch_words(line: CommandLine, image: str) -> list[str]:
    if unknown := sorted(line.options.keys() & _APPLICATION_OPTIONS):
        option = unknown[0]
        if option == "--pool":
            raise click.UsageError(f'For the image "{image}", write --storage instead of --pool')
        command = command_instead_of(option, line.names[2] if line.names[2:] else "NAME")
        raise click.UsageError(
            f'{option} works only with an image from a Docker registry, which "{image}" is not. '
            f"Launch the instance without {option}, and then run: {command}"
        )
    words = list(line.words)
    if "--no-start" in line.options:  # `lxd-node init` sets up a server, so this is the way to `lxc init`.
        words.remove("--no-start")
        words[words.index("launch")] = "init"
    return words


def _server_context(line: CommandLine) -> click.Context:
    """Return a context from which `remotes` reads --dir and --remote, as it does for our own commands."""
    context = click.Context(click.Command("lxc"))
    context.params["directory"] = line.options.get("--dir")
    if "--remote" in line.options:
        remotes.name_remote(context, line.options["--remote"].removesuffix(":"))
    return context


def _without_our_options(words: list[str]) -> list[str]:
    kept: list[str] = []
    rest = iter(words)
    for word in rest:
        if word == "--":
            kept += [word, *rest]
        elif word in ("--dir", "--remote"):
            if next(rest, None) is None:
                raise click.UsageError(f"Option '{word}' requires an argument.")
        elif not word.startswith(("--dir=", "--remote=")):
            kept.append(word)
    return kept


def run(words: list[str]) -> NoReturn:
    """Replace this process with `lxc`, connected to the server that our own commands would use.

    Raises:
        ApiError: `lxc` is not installed, or the server is ambiguous or unknown.
    """
    line = parse(words)
    program = shutil.which("lxc")
    if program is None:
        raise ApiError(
            f'"lxd-node {line.names[0]}" needs the program lxc, which is not installed. '
            "Install the package lxd-client: apt install lxd-client"
        )
    words = _without_our_options(words)
    if line.names[0] in ("launch", "init"):
        _check_new_name(line)
    configuration = remotes.read_configuration()
    environment = os.environ | {
        "LXD_SOCKET": str(state_directory(line.options.get("--dir")).absolute() / "unix.socket"),
        "LXD_CONF": str(configuration.directory),  # The snap would use another directory.
    }
    if not (configuration.directory / "config.yml").exists():
        # The first run writes the file, if LXD_DIR exists. It also recommends `lxd init`, which must not be shown.
        _default_remote(program, environment | {"LXD_DIR": "/"})
    # These two only edit the configuration, and `remote switch` is how the user resolves an ambiguity.
    if line.names[0] not in ("remote", "alias"):
        remote = remotes.chosen_name(_server_context(line))
        if remote not in configuration.remotes:
            remotes.find(configuration, remote)  # It raises the error for an unknown remote.
        if remote == remotes.LOCAL and _needs_daemon(line):  # lxc's own error does not say what to do.
            Client(state_directory(line.options.get("--dir"))).check_socket()
        if remote != configuration.default and line.names[:2] in (["project", "switch"], ["project", "delete"]):
            # These save the configuration, which would make $LXC_REMOTE the default for good.
            words = _with_remote(words, line.names[2:], remote)
        elif remote != configuration.default or os.environ.get("LXC_REMOTE"):
            environment["LXC_REMOTE"] = remote
            if _default_remote(program, environment) != remote:
                switch = shell_command("lxd-node remote switch", remote)
                raise ApiError(f'{program} cannot use the remote "{remote}" for a single command. Run: {switch}')
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and lxc would inherit that.
        signal.signal(number, signal.SIG_DFL)
    os.execve(program, ["lxc", *words], environment)


def _needs_daemon(line: CommandLine) -> bool:
    """Return whether `lxc` would connect to the default server, rather than print help or use another remote."""
    if line.options.keys() & {"--help", "-h", "--version"} or is_alias(line):
        return False
    command, *arguments = line.names
    if not arguments:
        return command in ("list", "info", "monitor")
    if command == "launch":  # The remote of the image is not the one that gets the instance.
        arguments = arguments[1:]
    elif command == "exec":
        arguments = arguments[:1]
    return all(remotes.split_prefix(argument)[0] in (None, "", remotes.LOCAL) for argument in arguments)


def _with_remote(words: list[str], names: list[str], remote: str) -> list[str]:
    if not names or remotes.split_prefix(names[0])[0] is not None:
        return words
    position = end_of_name(words, 3) - 1
    return [*words[:position], f"{remote}:{names[0]}", *words[position + 1 :]]


def _default_remote(program: str, environment: dict[str, str]) -> str:
    command = [program, "remote", "get-default"]
    done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    return done.stdout.strip()
