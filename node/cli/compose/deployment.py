"""The commands that read a Compose file and create or delete what it describes."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Any

import click

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci.reference import Reference
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import protect as protection
from lxdnode.node.cli.arguments import report_change
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import executor, paths, plan, selection
from lxdnode.node.cli.compose.copies import Copies
from lxdnode.node.cli.compose.edits import Choice
from lxdnode.node.cli.compose.files import Files
from lxdnode.node.cli.compose.local_files import LocalFiles
from lxdnode.node.cli.compose.model import (
    INACTIVE,
    MOUNTS,
    OUTSIDE,
    RESUME,
    SERVICE,
    Json,
    Options,
    Owner,
    ProjectObjects,
    Refused,
    Resumption,
    Stack,
)
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.services import stop_services
from lxdnode.node.cli.compose.target import Target, with_target
from lxdnode.node.cli.compose.translation import translate
from lxdnode.node.cli.output import confirm, echo, escape_unprintable, object_format_option, show_object, yes_option

volume_size_option = click.option(
    "--volume-size", default="", metavar="SIZE", help="The size of each new volume, such as 10GiB."
)


@dataclass(frozen=True)
class PathOptions:
    """The paths of the options `--bind`, `--no-bind`, `--keep-copy` and `--overwrite-copy`, as the user wrote them."""

    bind: Sequence[str] = ()
    no_bind: Sequence[str] = ()
    keep: Sequence[str] = ()
    overwrite: Sequence[str] = ()


_NO_PATH_OPTIONS = PathOptions()


class Survey:
    """Compares a Compose file with the objects that exist in the project.

    Each call of a survey returns the wanted stack, the existing objects, and the steps that remain to be done.

    Args:
        site: The objects that exist in the project at the start.
        select: Returns the part of the stack that the command is about.
        services: The services that the command names. Naming a service activates its profiles.
        protect: Whether the stack is to be protected. None keeps the current protection.
        address: The fixed address, or "" for none. None keeps the current address, or the address from before `down`.
    """

    def __init__(
        self,
        target: Target,
        site: ProjectObjects,
        select: Callable[[Stack, ProjectObjects], Stack],
        *,
        services: Sequence[str] = (),
        protect: bool | None = None,
        address: str | None = None,
        volume_size: str = "",
        remove_orphans: bool = False,
        path_options: PathOptions = _NO_PATH_OPTIONS,
    ) -> None:
        project = target.project
        owner = project.owner
        files = target.files()
        self._project = project
        self._select = select
        self._remove_orphans = remove_orphans
        inputs = outside_inputs(files, owner.stack)
        self._document = files.load(owner.stack, services)
        _fill_in_secrets(self._document, partial(files.variable, owner.stack))

        def resolved(given: Sequence[str]) -> tuple[str, ...]:
            return tuple(LocalFiles().resolve(str(files.directory / path)) for path in given)

        choices: dict[str, Choice] = dict.fromkeys(resolved(path_options.overwrite), "overwrite")
        choices |= dict.fromkeys(resolved(path_options.keep), "keep")
        self._copies = Copies(project, str(files.directory), choices)
        if address is None:
            address = plan.present_address(owner, site, self._document["services"])
            address = address or plan.resumption(owner, site).address
            if address and not any(map(owner.owns, site.forwards)):
                _note(
                    f"the stack has the address {address}, so its ports are published there. "
                    'To publish them on the member instead, use --address ""'
                )
        try:
            address = address and str(ip_address(address))
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--address") from None
        self._options = Options(
            owner=owner,
            directory=str(files.directory),
            protect=plan.is_protected(owner, site) if protect is None else protect,
            address=address,
            volume_size=volume_size,
            is_remote=bool(project.client.remote and not project.client.remote.socket),
            inputs=inputs,
            bind=resolved(path_options.bind),
            no_bind=resolved(path_options.no_bind),
            keep=resolved(path_options.keep),
        )

    def __call__(self, site: ProjectObjects | None = None) -> tuple[Stack, ProjectObjects, list[Step]]:
        site = site or self._project.observe()
        stack = self._select(translate(self._document, self._options, site, LocalFiles()), site)
        stack = self._copies.compared(stack, site)
        return stack, site, plan.up(stack, site, remove_orphans=self._remove_orphans)

    def show_notes(self, stack: Stack, site: ProjectObjects) -> None:
        """Print which local edits are not applied, and what the stack is about to use outside of its directory."""
        for note in (*self._copies.notes, *_new_outside_uses(stack, site)):
            _note(note)

    def show_copies(self, stack: Stack) -> None:
        """Print which local paths are copied into volumes, and how changed files reach those volumes."""
        directory = self._options.directory
        contents = (volume.content for volume in stack.volumes.values() if volume.content)
        copied = {content.path for content in contents if content.path and not content.owner}
        if labels := ", ".join(
            paths.label(path, directory) for path in sorted(copied) if paths.is_below(path, directory)
        ):
            _note(
                f"the services have copies of {labels} in volumes, so what they write does not reach your local files. "
                'To add or change a file, edit it locally and run "up" again. '
                'To mount a local path directly, run "up --bind PATH"'
            )

    def approve(self, stack: Stack, site: ProjectObjects, steps: Sequence[Step], yes: bool) -> None:
        """Ask for confirmation on a terminal if the plan deletes anything, or uses new paths of the host.

        Once the user has agreed, the volumes' lists of copied files are brought up to date.
        """
        client = self._project.client
        comparisons = (volume.comparison for volume in stack.volumes.values() if volume.comparison)
        deletes_files = any(edit.wanted is None for comparison in comparisons for edit in comparison.edits)
        deletes_instance = any((step.action, step.kind) == ("delete", "instance") for step in steps)
        if _new_outside_uses(stack, site):
            question = f"Apply this plan, and let the stack use these paths outside of {self._options.directory}?"
            confirm(client, question, yes, is_routine=True)
        elif deletes_instance or deletes_files or any(step.kind == "path" for step in steps):
            confirm(client, f"Apply this plan in project {stack.owner.project}?", yes, is_routine=True)
        self._copies.save_records(stack)


def outside_inputs(files: Files, stack: str) -> tuple[str, ...]:
    """Return the real paths of the files outside of the project's directory that Compose reads, such as `env_file`.

    Files that the user has named are left out.

    Raises:
        Refused: A symlink leads out of the project's directory. The file behind the symlink has not been read.
    """
    # The first file decides which directory is the project's, and COMPOSE_FILE in `.env` can name any file.
    for named in (*files.paths, files.directory):
        if files.found_in and not named.resolve().is_relative_to(files.found_in):
            raise Refused(
                [f"{named} leads out of the current directory. If that is intended, name the Compose file with --file"]
            )
    directory = str(files.directory)
    found = []
    for path in (path for path in files.inputs(stack) if path not in files.paths):
        try:
            real = paths.resolve(str(path), directory, LocalFiles())
        except ValueError as error:
            raise Refused([f"{error}, in the file or with --env-file"]) from None
        if not paths.is_below(real, directory) and path not in files.env_files:
            found.append(real)
    return tuple(found)


def _fill_in_secrets(document: Json, variable: Callable[[str], str | None]) -> None:
    """Give the secrets and configs with `environment` the value of their variable as `content`, if it is set."""
    for section in ("secrets", "configs"):
        for definition in filter(None, (document.get(section) or {}).values()):
            if definition.get("environment") and (value := variable(definition["environment"])) is not None:
                definition["content"] = value


def _known_outside_uses(owner: Owner, site: ProjectObjects) -> set[str]:
    instances = plan.owned_instances(owner, site).values()
    return {use for instance in instances for use in json.loads(instance["config"].get(OUTSIDE) or "[]")}


def _new_outside_uses(stack: Stack, site: ProjectObjects) -> list[str]:
    """Return a sentence for each use of a path outside of the project's directory that no instance has yet."""
    known = _known_outside_uses(stack.owner, site)
    users: dict[str, list[str]] = {}
    for service in stack.services:
        for use in json.loads(service.config.get(OUTSIDE, "[]")):
            users.setdefault(use, []).append(service.name)
    return [
        f"the stack {use}, which is outside of its directory, for {', '.join(names)}"
        for use, names in users.items()
        if use not in known
    ]


@click.command()
@click.option("--protect/--no-protect", default=None, help='Also do what "lxd-node protect" or "unprotect" does.')
@click.option(
    "--address",
    help='The fixed address on which to publish the ports, or "" for the member\'s addresses (default: unchanged).',
)
@volume_size_option
@click.option("--remove-orphans", is_flag=True, help="Delete the instances of services that are not in the file.")
@click.option("--no-deps", is_flag=True, help="Do not start or update the services that SERVICES depend on.")
@click.option(
    "--bind",
    multiple=True,
    metavar="PATH",
    help="From now on, mount this local path directly, instead of a copy in a volume.",
)
@click.option("--no-bind", multiple=True, metavar="PATH", help="Undo --bind: mount a copy of this local path again.")
@click.option(
    "--keep-copy",
    multiple=True,
    metavar="PATH",
    help="Keep the services' copy of this path, and ignore your current local edits.",
)
@click.option(
    "--overwrite-copy",
    multiple=True,
    metavar="PATH",
    help="Overwrite the services' copy of this path with your local files.",
)
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option(
    "-d", "--detach", is_flag=True, expose_value=False, help="Has no effect: services always run in the background."
)
@yes_option
@click.argument("services", nargs=-1)
@with_target
def up(
    target: Target,
    protect: bool | None,
    address: str | None,
    volume_size: str,
    remove_orphans: bool,
    no_deps: bool,
    bind: tuple[str, ...],
    no_bind: tuple[str, ...],
    keep_copy: tuple[str, ...],
    overwrite_copy: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    services: tuple[str, ...],
) -> None:
    """Create or update the stack to match the Compose file, and start it in the background.

    The command first shows what it will change. With SERVICES, it starts those services instead of all.

    If the Compose file has an unsupported setting, the command stops before it creates anything. After a failure,
    repeat the command to continue. A relative PATH starts in the directory of the Compose file.
    """
    if services and (bind or no_bind):
        raise click.UsageError(
            "--bind and --no-bind apply to all services that mount the path. Repeat the command without service names"
        )
    project = target.project
    owner = project.owner
    site = project.observe()
    was_protected = plan.is_protected(owner, site)
    if protect is None and plan.resumption(owner, site).is_protected and not was_protected:
        _note(
            'the stack was protected before "down", and is protected again. To leave it unprotected, use --no-protect'
        )
        protect = True
    survey = Survey(
        target,
        site,
        partial(selection.named, names=services, with_needed=not no_deps),
        services=services,
        protect=protect,
        address=address,
        volume_size=volume_size,
        remove_orphans=remove_orphans,
        path_options=PathOptions(bind, no_bind, keep_copy, overwrite_copy),
    )
    stack, site, steps = survey(site)
    orphans = () if remove_orphans else plan.orphans(stack, site)
    for note in (
        *stack.notes,
        *(f"{name} is not in the Compose file. To delete that instance, use --remove-orphans" for name in orphans),
    ):
        _note(note)
    survey.show_copies(stack)
    survey.show_notes(stack, site)
    unprotects = was_protected and not stack.wants_protection
    first = [f"unprotect stack {owner.stack}"] if unprotects else []
    last = [f"protect stack {owner.stack}"] if stack.wants_protection and not was_protected else []
    _show_plan([*first, *steps, *last])
    if not dry_run:
        survey.approve(stack, site, steps, yes)
    if unprotects and not dry_run:  # First, because the file may now ask for what cannot fail over.
        protection.switch_off(project.client, owner.project, min(plan.owned_instances(owner, site)))
    if steps and not dry_run:
        executor.Executor(project).up(stack, site, steps, survey)
        report_change(f"Brought up {owner.stack}", owner.project)
        stack, site, _steps = survey()
    # Last, so that the first replica and backup have the data. A stack whose services were all replaced needs it too.
    if not dry_run and (protect or (stack.wants_protection and not plan.is_protected(owner, site))):
        operation = protection.begin(project.client, owner.project, stack.services[0].instance, {})
        protection.finish(project.client, owner.project, operation)
    if not (dry_run or services):
        for volume in plan.data_volumes(owner, site):
            if RESUME in volume["config"]:
                project.set_volume_keys(site, volume, {RESUME: ""})
    if not services:
        for name in plan.unused_volumes(stack, site):
            if user := plan.inactive_user(stack, site, name):
                command = shell_command("lxd-node compose run", user)
                _note(f"the volume {name} is neither backed up nor moved until {user} has run again. Run: {command}")
                continue
            pool = project.client.prefix + site.volumes[name]["pool"]
            command = shell_command("lxd-node storage volume delete", pool, name, project=owner.project)
            _note(f'no service mounts the volume {name}. To delete the volume and its data, run "{command}"')


def _note(text: str) -> None:
    echo(escape_unprintable(f"Note: {text}"))


def _show_plan(steps: Sequence[Step | str]) -> None:
    echo("Plan:" if steps else "Nothing to change")
    for step in steps:
        echo(escape_unprintable(f"  {step}"))


@click.command()
@click.option("-v", "--volumes", is_flag=True, help="Also delete the stack's volumes, with all of their data.")
@yes_option
@click.argument("named", metavar="[SERVICES]...", nargs=-1)
@with_target
def down(target: Target, volumes: bool, yes: bool, named: tuple[str, ...]) -> None:
    """Stop and delete the stack's instances, networks and fixed address.

    The stack's volumes are kept. The next "up" gives the stack the same protection and the same fixed address again.

    With SERVICES, the command only stops those services, and deletes nothing.
    """
    if named and volumes:
        raise click.UsageError(
            '--volumes is for the whole stack. Delete one volume with "lxd-node storage volume delete"'
        )
    if named:  # Manuals use this before an upgrade. The instances have the stack's protection and its address.
        stop_services(target, named)
        _note(
            "the named services were stopped, but their instances are kept. "
            '"up" starts them again, with any new image and settings'
        )
        return
    owner = target.project.owner
    site = target.project.observe()
    steps = plan.down(owner, site, with_data=volumes, external=_external_volumes(target) if volumes else ())
    _show_plan(steps)
    if steps:
        confirm(target.project.client, f"Delete these objects from project {owner.project}?", yes, is_routine=True)
    kept = [] if volumes else plan.data_volumes(owner, site)
    services = [instance["config"].get(SERVICE) for instance in plan.owned_instances(owner, site).values()]
    present = Resumption(plan.is_protected(owner, site), plan.present_address(owner, site, services))
    if any(present) and not any(plan.resumption(owner, site)):
        for volume in kept:
            target.project.set_volume_keys(site, volume, {RESUME: json.dumps(present)})
    for volume in kept:
        mounts = json.dumps(plan.last_mounts(owner, site, volume))
        if mounts != volume["config"].get(MOUNTS, "[]"):
            target.project.set_volume_keys(site, volume, {MOUNTS: mounts})
    executor.carry_out(steps, partial(executor.delete, target.project, site))
    if steps:
        report_change(f"Brought down {owner.stack}", owner.project)
    if kept:
        names = ", ".join(volume["name"] for volume in kept)
        echo(escape_unprintable(f"Kept the volumes {names}. To delete them too, use --volumes"))
    elif any(present):
        _note(
            "the options of this stack cannot be saved, because it has no volume left. "
            f'Pass "{present.options}" to the next "up"'
        )
    if others := ", ".join(sorted(plan.other_instances(owner, site))):
        _note(
            f'the stack still has {others}, which "compose up" has not created. '
            'To delete an instance, use "lxd-node delete"'
        )
    for network, users in plan.networks_in_use(owner, site).items():
        _note(f"the network {network} is kept, because it is still used by {', '.join(users)}")


def _external_volumes(target: Target) -> list[str]:
    """Return the volumes that the Compose file calls external. A stack with --name needs no file."""
    try:
        files = target.files()
    except ApiError:
        return []
    definitions = files.load(target.project.owner.stack).get("volumes") or {}
    return [
        definition.get("name") or key
        for key, definition in definitions.items()
        if definition and definition.get("external")
    ]


@click.command()
@yes_option
@click.argument("services", nargs=-1)
@with_target
def pull(target: Target, yes: bool, services: tuple[str, ...]) -> None:
    """Download the current images of SERVICES, or of all services.

    The next "up" installs the downloaded images, without contacting a registry.
    """
    project = target.project
    files = target.files()
    inputs = outside_inputs(files, project.owner.stack)  # The name of an image can carry a variable to a registry.
    defined = files.load(project.owner.stack, services)["services"]
    selection.check_names(defined, services)
    users: dict[str, dict[str, str]] = {}
    for name in services or defined:
        if not defined[name].get("image"):
            echo(escape_unprintable(f"{name} has no image"))
            continue
        try:
            reference = str(Reference.parse(defined[name]["image"]))
        except InvalidSetting as error:
            raise ApiError(f"{name}.image: {error}") from None
        users.setdefault(reference, {})[project.owner.instance_name(name)] = name
    site = project.observe()
    known = _known_outside_uses(project.owner, site)
    if new := ", ".join(path for path in inputs if f"reads {path}" not in known):
        _note(f"the stack reads {new}, which is outside of its directory")
        confirm(project.client, "Pull the stack's images?", yes, is_routine=True)
    for reference, names in users.items():
        outdated = ", ".join(names[instance] for instance in executor.pull(project, site, reference, names))
        echo(f"Pulled {reference}" + (outdated and f'. The next "lxd-node compose up" updates {outdated}'))


@click.command()
@click.option("--services", "lists_services", is_flag=True, help="Print only the names of the services.")
@click.option("--volumes", "lists_volumes", is_flag=True, help="Print only the names of the volumes.")
@click.option("-q", "--quiet", is_flag=True, help="Only check that the files can be read.")
@object_format_option
@with_target
def config(target: Target, lists_services: bool, lists_volumes: bool, quiet: bool, style: str) -> None:
    """Print the merged Compose file with its variables filled in. "up --dry-run" checks whether it is supported."""
    document = target.files().load(target.project.owner.stack)
    del document[INACTIVE]
    if lists_services or lists_volumes:
        for name in document.get("services" if lists_services else "volumes") or ():
            echo(escape_unprintable(name))
    elif not quiet:
        show_object(_escaped(document), style)


def _escaped(value: Any) -> Any:
    """Double each dollar sign, so that the document is a valid Compose file again."""
    if isinstance(value, dict):
        return {key: _escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_escaped(item) for item in value]
    return value.replace("$", "$$") if isinstance(value, str) else value
