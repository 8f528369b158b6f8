"""The `lxd-node compose` commands, which run a Compose file as ordinary instances, volumes and networks.

They are clients of the public API. `files` reads the file, `translation` turns it into a `Stack`, `plan` compares that
with the project, and `executor` carries out the difference.
"""

import json
import queue
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from ipaddress import ip_address
from typing import Any

import click

from lxdnode.node.cli import protect as protection
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.compose import executor, local_files, plan
from lxdnode.node.cli.compose.files import Files
from lxdnode.node.cli.compose.model import (
    PULLED,
    RESUME,
    SERVICE,
    Json,
    Options,
    Owner,
    Refused,
    Resumption,
    Site,
    Stack,
)
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.cli.compose.translation import translate
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.logs import read_output
from lxdnode.node.cli.oci_images import image_source
from lxdnode.node.cli.output import confirm, endpoint_cells, escape_unprintable, format_option, show, yes_option


@dataclass(frozen=True)
class _Target:
    """The stack that a command is about. Its files are looked for only if they are needed."""

    project: Project
    files: Callable[[], Files]

    def instances(self, site: Site, services: tuple[str, ...] = ()) -> list[Json]:
        owned = {one["config"][SERVICE]: one for one in plan.owned_instances(self.project.owner, site).values()}
        for name in services:
            if name not in owned:
                raise ApiError(f'The stack has no instance of the service "{name}". See "lxd-node compose ps"')
        return [owned[name] for name in services or sorted(owned)]


def _with_target(command: Callable[..., None]) -> Any:
    """Give a command the options that name a stack, and pass it that stack."""

    @directory_option
    @project_option
    @click.option("-f", "--file", "paths", multiple=True, help="A Compose file. Further ones override it.")
    @click.option("-p", "--name", default="", help="The name of the stack, instead of that of its file or directory.")
    @wraps(command)
    def named(directory: str | None, project: str, paths: tuple[str, ...], name: str, **others: object) -> None:
        files = partial(Files.find, paths)
        name = name or files().stack_name()
        if not re.fullmatch("[a-z][a-z0-9_-]*", name):
            raise ApiError(f'Invalid stack name "{name}". Use --name with a-z, 0-9, "_" and "-", and a letter first')
        command(_Target(Project(Client(state_directory(directory)), Owner(name, project)), files), **others)

    return named


@click.group()
def compose() -> None:
    """Run a Compose file as instances, volumes and networks."""


@compose.command()
@click.option("--protect/--no-protect", default=None, help='Also do what "lxd-node protect" or "unprotect" does.')
@click.option("--address", help='The external address for the ports, or "" for the hosts. By default, as before.')
@click.option("--volume-size", default="", metavar="SIZE", help="The size of each new volume, such as 10GiB.")
@click.option("--remove-orphans", is_flag=True, help="Delete the instances of services that are not in the file.")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option("-d", "--detach", is_flag=True, expose_value=False, hidden=True)
@yes_option
@_with_target
def up(
    target: _Target,
    protect: bool | None,
    address: str | None,
    volume_size: str,
    remove_orphans: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Show what differs from the Compose file, change that, and start the services in the background.

    Whatever is not supported is refused before anything is created. After a failure, repeat the command to continue.
    """
    project = target.project
    files = target.files()
    document = files.load(project.owner.stack)
    named_users = [name for name, one in document["services"].items() if re.search("[^0-9:]", str(one.get("user", "")))]
    site = project.observe(named_users)
    was_protected = plan.is_protected(project.owner, site)
    earlier = plan.resumption(project.owner, site)
    if protect is None and earlier.is_protected and not was_protected:
        _note('the stack was protected before "down", and is protected again. --no-protect prevents that')
        protect = True
    if address is None:
        address = plan.present_address(project.owner, site, document["services"]) or earlier.address
        if address and not any(map(project.owner.owns, site.forwards)):
            _note(f'the stack has the address {address}, so its ports are published there. --address "" prevents that')
    try:
        address = address and str(ip_address(address))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--address") from None
    options = Options(
        owner=project.owner,
        directory=str(files.directory),
        protect=was_protected if protect is None else protect,
        address=address,
        volume_size=volume_size,
        is_remote=bool(project.client.remote and not project.client.remote.socket),
    )

    def survey(seen: Site | None = None) -> tuple[Stack, Site, list[Step]]:
        seen = seen or project.observe(named_users)
        stack = translate(document, options, seen, local_files.LocalFiles())
        return stack, seen, plan.up(stack, seen, remove_orphans=remove_orphans)

    stack, site, steps = survey(site)
    _check_copies(stack, site)
    orphans = () if remove_orphans else plan.orphans(stack, site)
    for note in (*stack.notes, *(f"{name} is not in the file. --remove-orphans deletes it" for name in orphans)):
        _note(note)
    unprotects = was_protected and not options.protect
    first = [f"unprotect stack {project.owner.stack}"] if unprotects else []
    last = [f"protect stack {project.owner.stack}"] if options.protect and not was_protected else []
    _show_plan([*first, *steps, *last])
    if not dry_run and any((step.action, step.kind) == ("delete", "instance") for step in steps):
        confirm(project.client, f"Carry this out in project {project.owner.project}?", yes, is_routine=True)
    if unprotects and not dry_run:  # First, because the file may now ask for what cannot fail over.
        protection.switch_off(project.client, project.owner.project, min(plan.owned_instances(project.owner, site)))
    if steps and not dry_run:
        executor.Executor(project, survey).up(stack, site, steps)
        report_change(f"Brought up {project.owner.stack}", project.owner.project)
        stack, site, _steps = survey()
    # Last, so that the first replica and backup have the data. A stack whose services were all replaced needs it too.
    if not dry_run and (protect or (options.protect and not plan.is_protected(project.owner, site))):
        operation = protection.begin(project.client, project.owner.project, stack.services[0].instance, {})
        protection.finish(project.client, project.owner.project, operation)
    for volume in () if dry_run else plan.data_volumes(project.owner, site):
        if RESUME in volume["config"]:
            project.set_volume_keys(site, volume, {RESUME: ""})
    for name in plan.unused_volumes(stack, site):
        pool = project.client.prefix + site.volumes[name]["pool"]
        command = f"lxc storage volume delete {pool} {name} --project {project.owner.project}"
        _note(f'no service mounts the volume {name}. "{command}" deletes its data')


def _note(text: str) -> None:
    click.echo(escape_unprintable(f"Note: {text}"))


def _check_copies(stack: Stack, site: Site) -> None:
    problems = []
    for name, volume in stack.volumes.items():
        try:
            if volume.content and name not in site.volumes and local_files.size(volume.content) > local_files.MAX_SIZE:
                problems.append(f"{volume.content.path} has more than 1 GiB. Use a named volume, and copy it there")
        except OSError as error:
            problems.append(str(error))
    if problems:
        raise Refused(problems)


def _show_plan(steps: Sequence[Step | str]) -> None:
    click.echo("Plan:" if steps else "Nothing to change")
    for step in steps:
        click.echo(escape_unprintable(f"  {step}"))


@compose.command()
@click.option("-v", "--volumes", is_flag=True, help="Also delete the stack's volumes, with all of their data.")
@yes_option
@_with_target
def down(target: _Target, volumes: bool, yes: bool) -> None:
    """Stop and delete the stack's instances, networks and external address.

    Its volumes are kept. The next "up" gives the stack the same protection and the same address again.
    """
    owner = target.project.owner
    site = target.project.observe()
    steps = plan.down(owner, site, with_data=volumes, external=_external_volumes(target) if volumes else ())
    _show_plan(steps)
    if steps:
        confirm(target.project.client, f"Delete these from project {owner.project}?", yes, is_routine=True)
    kept = [] if volumes else plan.data_volumes(owner, site)
    services = [instance["config"].get(SERVICE) for instance in plan.owned_instances(owner, site).values()]
    present = Resumption(plan.is_protected(owner, site), plan.present_address(owner, site, services))
    for volume in kept if any(present) and not any(plan.resumption(owner, site)) else ():
        target.project.set_volume_keys(site, volume, {RESUME: json.dumps(present)})
    executor.carry_out(steps, partial(executor.delete, target.project, site))
    if steps:
        report_change(f"Brought down {owner.stack}", owner.project)
    if kept:
        names = ", ".join(volume["name"] for volume in kept)
        click.echo(escape_unprintable(f"Kept the volumes {names}. --volumes deletes them"))
    elif any(present):
        _note(f'no volume is left to remember the options of this stack. Pass "{present.options}" to the next "up"')
    if others := ", ".join(sorted(plan.other_instances(owner, site))):
        _note(f'the stack still has {others}, which "compose up" has not created. "lxc delete" deletes an instance')
    for network, users in plan.networks_in_use(owner, site).items():
        _note(f"the network {network} is kept, because it is still used by {', '.join(users)}")


def _external_volumes(target: _Target) -> list[str]:
    """Return the volumes that the Compose file calls external. A stack with --name needs no file."""
    try:
        files = target.files()
    except ApiError:
        return []
    definitions = files.load(target.project.owner.stack).get("volumes") or {}
    return [one.get("name") or key for key, one in definitions.items() if one and one.get("external")]


@compose.command()
@format_option
@_with_target
def ps(target: _Target, style: str) -> None:
    """List the stack's services, with their instances, their health, and where outside clients reach them."""
    site = target.project.observe()
    rows = [_row(site, instance) for instance in target.instances(site)]
    in_cluster = ("location", "ports_survive_failover") if site.member else ()
    show(rows, ("service", "instance", "status", "health", *in_cluster, "ports"), style)


def _row(site: Site, instance: Json) -> Json:
    state = instance["state"]
    service = instance["config"][SERVICE]
    status = instance["status"]
    if status == "Stopped" and (state.get("failure") or {}).get("is_restarting"):
        status = "Restarting"
    elif status == "Stopped" and "exit_status" in state:
        status = f"Exited ({state['exit_status']})"
    return {
        "service": service,
        "instance": instance["name"],
        "status": status,
        "health": state.get("health", {}).get("status", ""),
        "location": site.member and instance["location"],
        "ports_survive_failover": endpoint_cells(instance)["survives_failover"],
        "ports": [endpoint["description"] for endpoint in instance.get("endpoints", ())],
    }


@compose.command()
@click.option("--follow", is_flag=True, help="Keep printing new output, also across restarts, until interrupted.")
@click.argument("services", nargs=-1)
@_with_target
def logs(target: _Target, follow: bool, services: tuple[str, ...]) -> None:
    """Print the output of SERVICES, or of all, with the service's name before each line."""
    project = target.project
    instances = target.instances(project.observe(), services)
    if not instances:
        raise ApiError(f'The stack "{project.owner.stack}" has no instances. Run "lxd-node compose up"')
    results: queue.SimpleQueue[ApiError | None] = queue.SimpleQueue()

    def show_lines(instance: Json) -> None:
        failure = None
        try:
            for line in _lines(read_output(project.client, project.owner.project, instance["name"], follow=follow)):
                click.echo(f"{instance['config'][SERVICE]} | {line}")
        except ApiError as error:
            failure = error
        except BrokenPipeError:
            pass
        finally:
            results.put(failure)

    for instance in instances:
        if follow:
            threading.Thread(target=show_lines, args=(instance,), daemon=True).start()
        else:
            show_lines(instance)
    for _ in instances:
        failure = results.get()
        if failure:
            raise failure


def _lines(parts: Iterator[str]) -> Iterator[str]:
    rest = ""
    for part in parts:
        *lines, rest = (rest + part).split("\n")
        yield from lines
    if rest:
        yield rest


@compose.command()
@_with_target
def pull(target: _Target) -> None:
    """Download the current image of each service. The next "up" updates the services whose image has changed."""
    project = target.project
    services = target.files().load(project.owner.stack)["services"]
    instances = {one["config"][SERVICE]: one for one in target.instances(project.observe())}
    for name, service in services.items():
        if not service.get("image"):
            click.echo(f"{name} has no image")
            continue
        body = {"source": image_source(service["image"])}
        fingerprint = project.run(f"Pulling {service['image']}", project.url("images"), body)["fingerprint"]
        is_new = name in instances and instances[name]["config"]["volatile.base_image"] != fingerprint
        if name in instances:
            project.set_keys(instances[name]["name"], {PULLED: fingerprint if is_new else ""})
        click.echo(f"Pulled {service['image']}" + (f': "lxd-node compose up" updates {name}' if is_new else ""))
