"""The commands `compose exec` and `compose run`, which run a command in the environment of a service's application.

Both commands leave the streams and the terminal to `lxc exec`. In the temporary container of `run`, the main process
therefore only waits, and the command runs beside it. Rejected: running the command as the main process. The console
would merge the command's errors into its output, which would corrupt a database dump.
"""

import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

import click

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci import invocation
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import remotes
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import deployment, selection
from lxdnode.node.cli.compose.executor import Executor
from lxdnode.node.cli.compose.model import Json, ProjectObjects, Service, Stack
from lxdnode.node.cli.compose.project import POLL_INTERVAL, Project
from lxdnode.node.cli.compose.target import Target, with_target
from lxdnode.node.cli.output import echo, escape_unprintable, yes_option

_END_CHECKS = 8
_OTHER_IN_DOCKER = ("-f", "-p", "--name")
_UP_TO_THE_SERVICE = {"allow_interspersed_args": False}
"""Whatever follows the service's name belongs to the command."""


@dataclass(frozen=True)
class _Session:
    """How a command is run. `user` is USER or USER:GROUP, and `variables` are NAME=VALUE or the NAME of one of ours."""

    user: str
    directory: str
    variables: Sequence[str]
    has_no_terminal: bool


def _with_session(command: Callable[..., None]) -> Any:
    @click.option(
        "-u", "--user", default="", metavar="USER[:GROUP]", help="Run as this user, instead of the service's user."
    )
    @click.option(
        "-w", "--workdir", default="", metavar="PATH", help="Run in this directory, instead of the service's."
    )
    @click.option("-e", "--env", "variables", multiple=True, metavar="NAME=VALUE", help="Set an environment variable.")
    @click.option("-T", "--no-tty", "--no-TTY", "no_tty", is_flag=True, help="Use no terminal, even if there is one.")
    @click.option("-i", "--interactive", is_flag=True, expose_value=False, hidden=True)
    @click.option("-t", "--tty", is_flag=True, expose_value=False, hidden=True)
    @wraps(command)
    def in_session(user: str, workdir: str, variables: tuple[str, ...], no_tty: bool, **others: object) -> None:
        if not shutil.which("lxc"):
            raise ApiError("Cannot run a command in a container without lxc. Run: apt install lxd-client")
        try:
            command(session=_Session(user, workdir, variables, no_tty), **others)
        except InvalidSetting as error:
            raise ApiError(str(error)) from None

    return in_session


@click.command("exec", context_settings=_UP_TO_THE_SERVICE)
@click.argument("service")
@click.argument("command", nargs=-1, required=True)
@_with_session
@partial(with_target, without=_OTHER_IN_DOCKER)
def exec_command(target: Target, session: _Session, service: str, command: tuple[str, ...]) -> None:
    """Run COMMAND in the running instance of SERVICE, as the service's user. The exit status is the command's."""
    [instance] = target.instances(target.project.observe(), [service])
    if instance["status"] != "Running":
        start = shell_command("lxd-node compose start", service)
        raise ApiError(f'The service "{service}" is not running. Run "{start}", or use "lxd-node compose run"')
    sys.exit(_execute(target.project, instance, session, _without_separator(command)))


@click.command(context_settings=_UP_TO_THE_SERVICE)
@click.option("--rm", is_flag=True, expose_value=False, help="Has no effect: the container is always deleted.")
@click.option("--no-deps", is_flag=True, help="Do not bring up the services that SERVICE depends on.")
@click.option("--entrypoint", metavar="COMMAND", help="Use this entry point, instead of the service's.")
@deployment.volume_size_option
@yes_option
@click.argument("service")
@click.argument("command", nargs=-1)
@_with_session
@partial(with_target, without=_OTHER_IN_DOCKER)
def run(
    target: Target,
    session: _Session,
    no_deps: bool,
    entrypoint: str | None,
    volume_size: str,
    yes: bool,
    service: str,
    command: tuple[str, ...],
) -> None:
    """Run COMMAND in a temporary container that has the image, networks and volumes of SERVICE.

    Without COMMAND, the service's own command runs. The container has neither the service's name nor its ports. The
    container is deleted when the command ends, or when the stack moves to another member.
    """
    project = target.project
    name = f"{project.owner.instance_name(service)[:52]}-run-{secrets.token_hex(3)}"
    original = Service(name=service, instance="")

    def select(stack: Stack, site: ProjectObjects) -> Stack:
        nonlocal original
        selection.check_names([found.name for found in stack.services], [service])
        original = next(found for found in stack.services if found.name == service)
        return selection.for_run(stack, site, original, name, with_needed=not no_deps)

    with _deleting(project, name):
        with redirect_stdout(sys.stderr):  # The command's output may be a dump.
            site = project.observe()
            survey = deployment.Survey(target, site, select, services=[service], volume_size=volume_size)
            stack, site, steps = survey(site)
            for note in (note for note in stack.notes if note.startswith(f"{service}: ")):
                echo(escape_unprintable(f"Note: {note}"))
            survey.show_copies(stack)
            survey.show_notes(stack, site)
            for step in steps:  # Creating and starting are what the user expects.
                if step.action not in ("create", "start"):
                    echo(escape_unprintable(f"First: {step}"))
            survey.approve(stack, site, steps, yes)
            Executor(project).up(stack, site, steps, survey)
            instance = project.get("instances", name)
            config = _command_keys(original, entrypoint, _without_separator(command))
            image = _image_defaults(instance)
            arguments = invocation.arguments(config, image.get("Entrypoint") or (), image.get("Cmd") or ())
            if invocation.is_init_system(arguments[0], arguments):
                raise ApiError(
                    f'{arguments[0]} works only as process 1, so "compose run" cannot start it. '
                    'Use --entrypoint, or "lxd-node compose exec"'
                )
            Executor(project).await_dependencies(stack, stack.services[-1])
            project.start(name)
        status = _execute(project, instance, session, arguments)
        if status == 128 + signal.SIGKILL and _has_ended(project, name):
            raise ApiError(
                "The temporary container stopped before the command had finished, "
                "for example because the stack was moved. Repeat the command"
            )
    sys.exit(status)


def _without_separator(command: Sequence[str]) -> Sequence[str]:
    return command[1:] if command and command[0] == "--" else command


def _image_defaults(instance: Json) -> Json:
    """Return the `config` object of an application's image, which the daemon has validated."""
    return dict(json.loads(instance["config"].get("image.oci.config") or "{}"))


def _command_keys(service: Service, entrypoint: str | None, command: Sequence[str]) -> dict[str, str]:
    """Return the keys from which `invocation.arguments` computes the command of `run`."""
    config = {key: service.config.get(key, "") for key in ("oci.entrypoint", "oci.command")}
    if entrypoint is not None:
        config["oci.entrypoint"] = f"{entrypoint} {shlex.join(command)}".strip()
        config["oci.command"] = ""
    elif command:
        config["oci.command"] = shlex.join(command)
    return config


@contextmanager
def _deleting(project: Project, name: str) -> Iterator[None]:
    """Delete a one-off after the block if it exists, also if the terminal is closed."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, lambda received, _frame: sys.exit(128 + received))
    try:
        yield
    finally:
        project.delete_one_off(name)


def _has_ended(project: Project, name: str) -> bool:
    """Return whether a one-off whose command was killed has ended too, which takes a moment longer."""
    for _attempt in range(_END_CHECKS):
        try:
            if project.get("instances", name, "state")["status"] == "Stopped":
                return True
        except ApiError as error:
            return error.code == 404
        time.sleep(POLL_INTERVAL)
    return False


def _execute(project: Project, instance: Json, session: _Session, arguments: Sequence[str]) -> int:
    """Run a command in a running instance with `lxc exec`, and return its exit status."""
    name = instance["name"]
    config: Mapping[str, str] = instance["expanded_config"]
    if session.user:
        uid, _, gid = session.user.partition(":")
        config = {**config, "oci.uid": uid, "oci.gid": gid}
    accounts = [project.read_accounts(name, path) for path in ("/etc/passwd", "/etc/group")]
    image = _image_defaults(instance)
    try:
        user = invocation.find_user(config, image.get("User") or "", *accounts)
    except InvalidSetting as error:
        raise ApiError(
            f"{str(error).rpartition('. ')[0]}. Give another user name or a numeric ID with --user"
        ) from None
    has_home = "environment.HOME" in config or any(entry.startswith("HOME=") for entry in image.get("Env") or ())
    variables = [] if has_home else [f"HOME={user.home}"]
    for variable in session.variables:
        if "=" in variable or variable in os.environ:
            variables.append(variable if "=" in variable else f"{variable}={os.environ[variable]}")
    options = [f"--project={project.owner.project}", f"--user={user.uid}", f"--group={user.gid}"]
    options += [f"--env={variable}" for variable in variables]
    options += [f"--cwd={session.directory}"] if session.directory else []
    options += ["--mode=non-interactive"] if session.has_no_terminal else []
    client = project.client
    environment = os.environ if client.remote else os.environ | {"LXD_SOCKET": str(client.socket)}
    argv = ["lxc", "exec", *options, f"{client.prefix or remotes.LOCAL + ':'}{name}", "--", *arguments]
    with subprocess.Popen(argv, env=environment) as lxc:
        previous = signal.signal(signal.SIGINT, signal.SIG_IGN)  # lxc gets it too, and passes it to the command.
        try:
            return lxc.wait()
        finally:
            signal.signal(signal.SIGINT, previous)
            lxc.terminate()
