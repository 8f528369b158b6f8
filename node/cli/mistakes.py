"""Recognize what a user of Docker or Proxmox would type, and say what to type instead.

These habits are not accepted as aliases, because most of them would mean something slightly different here.
"""

import re
from collections.abc import Iterator
from difflib import get_close_matches

import click

from lxdnode.drivers.suggestions import quote_word, shell_command
from lxdnode.node.cli import remotes
from lxdnode.node.cli.lxc import SUBCOMMANDS, CommandLine, end_of_name
from lxdnode.node.cli.overview import SUMMARIES

_COMMANDS = {
    "run": "lxd-node launch IMAGE NAME",
    "create": "lxd-node launch IMAGE NAME --no-start",
    "ps|ls": "lxd-node list",
    "rm|remove|destroy": "lxd-node delete NAME",
    "kill": "lxd-node stop NAME --force",
    "reboot": "lxd-node restart NAME",
    "unpause|resume": "lxd-node start NAME",
    "suspend": "lxd-node pause NAME",
    "enter|shell|ssh": "lxd-node exec NAME -- sh",
    "attach": "lxd-node console NAME",
    "inspect": "lxd-node config show NAME --expanded",
    "stats": "lxd-node list --columns nsmu",
    "top": "lxd-node exec NAME -- ps",
    "set": "lxd-node config set NAME KEY=VALUE",
    "resize": "lxd-node config device override NAME root size=TOTAL_SIZE, for example size=20GiB",
    "port": "lxd-node config device show NAME",
    "cp|push": "lxd-node file push FILE NAME/PATH",
    "clone": "lxd-node copy NAME NEW_NAME",
    "migrate|mv": "lxd-node move NAME --target MEMBER",
    "rollback|snapshot restore|snapshot rollback": "lxd-node restore NAME SNAPSHOT",
    "snapshot create": "lxd-node snapshot NAME SNAPSHOT",
    "vzdump|dump": "lxd-node backup run NAME",
    "images": "lxd-node image list",
    "rmi": "lxd-node image delete IMAGE",
    "commit|template": "lxd-node publish NAME --alias IMAGE",
    "login": "lxd-node registry login HOST",
    "logout": "lxd-node registry logout HOST",
    "volume|volumes": "lxd-node storage volume list POOL",
    "node|nodes|members": "lxd-node cluster list",
    "join": "lxd-node cluster join TOKEN",
    "up|stack": "lxd-node compose up",
    "down": "lxd-node compose down",
    "volume create": "lxd-node storage volume create POOL NAME",
    "volume rm": "lxd-node storage volume delete POOL NAME",
    "volume inspect": "lxd-node storage volume show POOL NAME",
    "network inspect": "lxd-node network show NETWORK",
    "network connect": "lxd-node network attach NETWORK NAME",
    "image inspect": "lxd-node image info IMAGE",
    "image pull": "lxd-node pull IMAGE",
    "system prune|image prune|prune": "lxd-node image list, and then: lxd-node image delete IMAGE",
    "system|df": "lxd-node usage",
    "container": "lxd-node list. The commands for instances need no such word before them",
    "save|image save": "lxd-node image export IMAGE",
    "load|image load": "lxd-node image import FILE --alias IMAGE",
    "tag|image tag": "lxd-node image alias create ALIAS FINGERPRINT",
    "network disconnect": "lxd-node network detach NETWORK NAME",
    "listsnapshot|snapshots|snapshot list|snapshot ls": "lxd-node info NAME",
    "delsnapshot|snapshot delete|snapshot rm": "lxd-node delete NAME/SNAPSHOT",
    "events": "lxd-node monitor",
    "ha": "lxd-node protect NAME",
    "cluster create|cluster init": "lxd-node init",
    "cluster nodes|cluster ls": "lxd-node cluster list",
    "cluster delnode": "lxd-node cluster remove MEMBER",
    "backup create": "lxd-node backup run NAME",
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
    "--label|-l": "Write: -c user.NAME=VALUE",
    "--privileged": "Write: -c security.privileged=true",
}
_STOP_OPTIONS = {"-t|--time": "Write: --timeout SECONDS"}
_OPTIONS = {
    "launch": _LAUNCH_OPTIONS,
    "exec": {
        "-it|-ti|-i": "A terminal is attached by itself. Run: lxd-node exec NAME -- COMMAND",
        "-u": "Commands run as root. For another user, write: --user NUMBER",
        "-w|--workdir": "Write: --cwd DIRECTORY",
        "-e": "Write: --env NAME=VALUE",
    },
    "list": {
        "-a|--all": "Stopped instances are always listed. Run: lxd-node list",
        "--filter": "Run, for example: lxd-node list status=running",
    },
    "stop": _STOP_OPTIONS,
    "restart": _STOP_OPTIONS,
    "snapshot": {
        "--name|--snapname|--description": "A snapshot has only a name. Run: lxd-node snapshot NAME SNAPSHOT",
        "--vmstate": "Write: --stateful",
    },
    "delete": {"--purge|--volumes": "Custom volumes are deleted separately. Run: lxd-node delete NAME"},
    "copy": {"--full|--name": "Run: lxd-node copy NAME NEW_NAME"},
    "export": {"-o|--output": "Run: lxd-node export NAME FILE"},
    "network create": {
        "--subnet|--gateway": "Give the gateway with the subnet's length, for example: ipv4.address=10.50.0.1/24",
        "-d|--driver": "Write, for example: --type overlay",
    },
    "storage volume": {"--size": "Write, for example: size=10GiB"},
    "logs": {"--tail|-n": "Run, for example: lxd-node logs NAME | tail -n 20"},
}
"""The advice for the options that a command lacks, by command or by command and subcommand."""

_TAKE_SIZES = ("launch", "config", "profile", "project", "storage", "copy", "move")
_SHORT_SIZE = re.compile(
    r"(?:^|\0|\0root,)(limits\.memory|limits\.disk|(?:volume\.)?size)[=\0](\d+[kmgtKMGT]|[1-9]\d{0,4})(?=\0|$)"
)
"""A size with an abbreviated unit, or without a unit and too small to be meant as bytes.

It matches in words that are joined by NUL, so that the text within another key's value is left alone.
"""
_CONFIG_COMMANDS = frozenset("device edit get metadata set show template trust uefi unset".split())
_PROXMOX_KEYS = {"onboot": "boot.autostart=true", "cores": "limits.cpu=2", "memory": "limits.memory=1GiB"}
_IPV4_ADDRESS = re.compile(r"\d+(?:\.\d+){3}")
_UNDERSCORES = re.compile(r"[\w-]*_[\w-]*")
_PORTS = re.compile(r"(?:.*:)?[\d-]+:[\d-]+(?:/\w+)?")
_SCP_LOCATION = re.compile(r"(?:sftp:)?(?P<login>[\w.-]+@[\w.-]+):(?P<path>[^@]*)")


def check(line: CommandLine) -> None:
    """Raise UsageError with advice if a command line has a known mistake."""
    if line.names and (advice := next(_advice(line), None)):
        raise click.UsageError(advice)


def list_subcommands(context: click.Context) -> str:
    """Return the usage of each subcommand of a command group, for a user who has typed one that does not exist."""
    group = context.command
    assert isinstance(group, click.Group)
    lines = ["The commands are:"]
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command and not command.hidden:
            pieces = command.collect_usage_pieces(click.Context(command, context))
            arguments = (piece for piece in pieces if piece not in ("[OPTIONS]", "[REMOTE:]"))
            lines.append(" ".join([f"  {context.command_path}", name, *arguments]))
    lines += (f"  {context.command_path} {name}" for name in SUBCOMMANDS.get(group.name or "", ()))
    return "\n".join(lines)


def _is_remote(name: str) -> bool:
    return name in remotes.read_configuration().remotes


def _advice_on_options(line: CommandLine, before_arguments: list[str]) -> Iterator[str]:
    command = line.names[0] if line.names[0] in _OPTIONS else " ".join(line.names[:2])
    given = {*line.options, *before_arguments}
    for habits, advice in _OPTIONS.get(command, {}).items():
        for option in habits.split("|"):
            is_device = option == "-d" and "=" in line.options.get(option, "")  # As in `lxc launch -d root,size=5GiB`.
            if option in given and not is_device:
                yield f'"lxd-node {command}" has no option {option}. {advice}'


def _advice(line: CommandLine) -> Iterator[str]:
    command = line.names[0]
    for habit in (" ".join(line.names[:2]), command):
        if habit in _INSTEAD:
            yield f'There is no command "{habit}". Run: {_INSTEAD[habit]}'
    if command == "build":
        yield "lxd-node does not build images. Push the image to a registry, and run: lxd-node launch IMAGE NAME"
    if command not in SUMMARIES:
        similar = "".join(f' Did you mean "{name}"?' for name in get_close_matches(command, SUMMARIES, n=1))
        yield f"There is no command {command!r}.{similar} For all commands, run: lxd-node help"
    before_arguments = line.words[: line.words.index("--")] if "--" in line.words else line.words
    if command == "exec":
        # An option that is meant for the instance's program would be dropped, or would choose another server.
        for word in before_arguments[end_of_name(before_arguments, 3) :]:
            if word.startswith("-") and word != "-":
                yield (
                    f"It is unclear whether {word} is meant for lxd-node or for the command. "
                    "Write: lxd-node exec NAME [OPTIONS] -- COMMAND [ARGUMENTS]"
                )
    if command == "launch" and _PORTS.fullmatch(ports := line.options.get("-p", "")):
        yield f"-p names a profile. To publish a port, write: --publish {quote_word(ports)}"
    if wrong_options := list(_advice_on_options(line, before_arguments)):
        yield "\n".join(wrong_options)
    if command in _TAKE_SIZES and (size := _SHORT_SIZE.search("\0".join(before_arguments))):
        key, value = size.groups()
        if value.isdigit():
            yield f"Without a unit, {value} means {value} bytes. Write: {key}={value}MiB or {key}={value}GiB"
        yield f'The size "{value}" needs a complete unit. Write: {key}={value.upper()}iB'
    match line.names:
        case ["shutdown", name] if line.words[1:2] == [name]:
            yield f'"shutdown" stops the whole server. For an instance, run: {shell_command("lxd-node stop", name)}'
        case ["status", name] if line.words[1:2] == [name] and ":" not in name and not _is_remote(name):
            yield f'"status" is about the whole cluster. For an instance, run: {shell_command("lxd-node info", name)}'
        case ["init", image, *_] if line.words[1:2] == [image]:
            yield '"init" sets up a server. To create an instance, run: lxd-node launch IMAGE NAME --no-start'
        case ["config", name] if name not in _CONFIG_COMMANDS:
            show = shell_command("lxd-node config show", name)
            yield f'"config" needs a subcommand, such as show or set. For example, run: {show}'
        case ["launch" | "rename" | "copy", _source, name] if _UNDERSCORES.fullmatch(name):
            yield f"The name of an instance cannot contain underscores. Write: {quote_word(name.replace('_', '-'))}"
        case ["export", _name, destination] if "://" in destination or _SCP_LOCATION.fullmatch(destination):
            yield '"export" writes only local files. For off-site backups, run: lxd-node backup target add --help'
        case ["config", "set", _name, setting, *_] if (key := setting.partition("=")[0]) in _PROXMOX_KEYS:
            yield f"There is no key {key}. Write, for example: {_PROXMOX_KEYS[key]}"
        case ["cluster", "add", address] if _IPV4_ADDRESS.fullmatch(address):
            yield (
                'To add a server, run "lxd-node cluster add NAME" on a member, and "lxd-node cluster join TOKEN" on '
                'the new server. To create the cluster first, run "lxd-node init"'
            )
        case ["backup", "target", "add", _name, location, *_] if scp := _SCP_LOCATION.fullmatch(location):
            path = scp["path"] if scp["path"].startswith("/") else f"/~/{scp['path'].removeprefix('~/')}"
            url = quote_word(f"sftp://{scp['login']}{path}")
            yield f"Write a location on an SSH server as {url}, and name your private key with --ssh-identity FILE"
