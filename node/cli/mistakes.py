"""Recognize what a user of Docker or Proxmox would type, and say what to type instead.

These habits are not accepted as aliases, because most of them would mean something slightly different here.
"""

import re
import shlex
from collections.abc import Iterator
from difflib import get_close_matches

import click

from lxdnode.node.cli.lxc import CommandLine
from lxdnode.node.cli.overview import SUMMARIES

_COMMANDS = {
    "run": "launch IMAGE NAME",
    "create": "launch IMAGE NAME --no-start",
    "ps|ls": "list",
    "rm|remove|destroy": "delete NAME",
    "kill": "stop NAME --force",
    "reboot": "restart NAME",
    "unpause|resume": "start NAME",
    "suspend": "pause NAME",
    "enter|shell|ssh": "exec NAME -- sh",
    "attach": "console NAME",
    "inspect": "config show NAME --expanded",
    "stats|top": "info NAME",
    "set": "config set NAME KEY=VALUE",
    "resize": "config device override NAME root size=20GiB",
    "port": "config device show NAME",
    "cp|push": "file push FILE NAME/PATH",
    "clone": "copy NAME NEW_NAME",
    "migrate|mv": "move NAME --target MEMBER",
    "rollback": "restore NAME SNAPSHOT",
    "vzdump|dump": "backup run NAME",
    "images": "image list",
    "rmi": "image delete IMAGE",
    "commit|template": "publish NAME --alias IMAGE",
    "login": "registry login HOST",
    "logout": "registry logout HOST",
    "volume|volumes": "storage volume list POOL",
    "node|nodes|members": "cluster list",
    "join": "cluster join TOKEN",
    "up|stack": "compose up",
    "down": "compose down",
    "events": "monitor",
    "ha": "protect NAME",
    "cluster create|cluster init": "init",
    "cluster nodes|cluster ls": "cluster list",
    "cluster delnode": "cluster remove MEMBER",
    "backup create": "backup run NAME",
}
"""Our command for those of other programs. A key has alternatives, separated by bars."""
_INSTEAD = {habit: command for habits, command in _COMMANDS.items() for habit in habits.split("|")}

_LAUNCH_OPTIONS = {
    "--name|--hostname": "Put the name after the image: lxd-node launch IMAGE NAME",
    "--restart": "Write: -c boot.autorestart=true",
    "--memory|-m": "Write, for example: -c limits.memory=1GiB",
    "--cpus|--cores": "Write, for example: -c limits.cpu=2",
    "--detach|-d": "An instance always runs in the background. Leave the option out",
    "-it|-ti|-i|--interactive|--tty": "Launch the instance without it, and then run: lxd-node exec NAME -- sh",
    "--rm": "Launch the instance without it, and afterwards run: lxd-node delete NAME --force",
    "--entrypoint": "Write: -c oci.entrypoint=PROGRAM",
    "--workdir|-w": "Write: -c oci.cwd=DIRECTORY",
    "--user|-u": "Write: -c oci.uid=NUMBER",
    "--env-file": "Write --env NAME=VALUE for each variable",
    "--mount": "Write: --volume NAME:PATH",
    "--net": "Write: --network NETWORK",
    "--node": "Write: --target MEMBER",
}
_OPTIONS = {
    "launch": _LAUNCH_OPTIONS,
    "exec": {"-it|-ti|-i": "A terminal is attached by itself. Run: lxd-node exec NAME -- COMMAND"},
    "list": {"-a|--all": "Stopped instances are always listed. Run: lxd-node list"},
    "logs": {"--tail|-n": "Run, for example: lxd-node logs NAME | tail -n 20"},
}
"""The advice for the options that a command lacks, by command."""

_TAKE_SIZES = ("launch", "config", "profile", "project", "storage", "copy", "move")
_SHORT_SIZE = re.compile(r"(?:^|[ ,])(limits\.memory|limits\.disk|(?:volume\.)?size)[= ](\d+)([kmgtKMGT])(?= |$)")
_SCP_LOCATION = re.compile(r"(?:sftp:)?(?P<login>[\w.-]+@[\w.-]+):(?P<path>[^@]*)")


def check(line: CommandLine) -> None:
    """Raise UsageError with advice if a command line has a known mistake."""
    if line.names and (advice := next(_advice(line), None)):
        raise click.UsageError(advice)


def _advice(line: CommandLine) -> Iterator[str]:
    command = line.names[0]
    for habit in (command, " ".join(line.names[:2])):
        if habit in _INSTEAD:
            yield f'There is no command "{habit}". Run: lxd-node {_INSTEAD[habit]}'
    if command == "build":
        yield "lxd-node does not build images. Push the image to a registry, and run: lxd-node launch IMAGE NAME"
    if command not in SUMMARIES:
        similar = "".join(f' Did you mean "lxd-node {name}"?' for name in get_close_matches(command, SUMMARIES, n=1))
        yield f"There is no command {command!r}.{similar} For all commands, run: lxd-node help"
    for habits, advice in _OPTIONS.get(command, {}).items():
        for option in habits.split("|"):
            is_device = option == "-d" and "=" in line.options.get(option, "")  # As in `lxc launch -d root,size=5GiB`.
            if option in line.options and not is_device:
                yield f'"lxd-node {command}" has no option {option}. {advice}'
    before_arguments = line.words[: line.words.index("--")] if "--" in line.words else line.words
    if command in _TAKE_SIZES and (size := _SHORT_SIZE.search(" ".join(before_arguments))):
        key, number, unit = size.groups()
        yield f'The size "{number}{unit}" needs a complete unit. Write: {key}={number}{unit.upper()}iB'
    match line.names:
        case ["backup", "target", "add", _name, location, *_] if scp := _SCP_LOCATION.fullmatch(location):
            path = scp["path"] if scp["path"].startswith("/") else f"/~/{scp['path'].removeprefix('~/')}"
            url = shlex.quote(f"sftp://{scp['login']}{path}")
            yield f"Write a location on an SSH server as {url}, and name your private key with --ssh-identity FILE"
