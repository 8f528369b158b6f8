"""The commands for the services that `up` has created. They need no Compose file if the stack is named."""

import queue
import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import partial

import click

from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.compose import plan, selection
from lxdnode.node.cli.compose.executor import Executor
from lxdnode.node.cli.compose.model import COPY, INACTIVE, SERVICE, SOURCE, Json, Owner, ProjectObjects, Service, Stack
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.cli.compose.target import Target, with_target
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.logs import read_output
from lxdnode.node.cli.output import echo, echo_log, endpoint_cells, escape_unprintable, format_option, show


def _observe(target: Target, services: Sequence[str]) -> tuple[Stack, ProjectObjects]:
    """Return the stack as it is deployed, or raise ApiError if it or one of `services` has no instance."""
    site = target.project.observe()
    if not target.instances(site, services):
        raise ApiError(f'The stack "{target.project.owner.stack}" has no instances. Run "lxd-node compose up"')
    return selection.as_deployed(target.project.owner, site), site


def _to_start(target: Target, stack: Stack, site: ProjectObjects, named: Collection[str]) -> list[Service]:
    """Return the named services with their dependencies, or else all that are not of an inactive profile.

    A job that has completed runs again only if it is named.
    """
    names = selection.with_dependencies(stack.services, named)
    if not named:
        names = {service.name for service in stack.services} - _inactive_services(target)
    return [
        service
        for service in stack.services
        if service.name in names
        if service.name in named or not (service.is_job and plan.has_completed(site.instances[service.instance]))
    ]


def _inactive_services(target: Target) -> set[str]:
    try:
        files = target.files()
    except ApiError:
        return set()
    return set(files.load(target.project.owner.stack)[INACTIVE])


def _carry_out(
    target: Target, stack: Stack, site: ProjectObjects, stops: Sequence[Service], starts: Sequence[Service]
) -> None:
    steps = [Step("stop", "instance", service.instance) for service in reversed(stops)]
    steps += [Step("start", "instance", service.instance) for service in starts]
    executor = Executor(target.project)
    executor.run(stack, site, steps)
    executor.check_started()


def _report(target: Target, verb: str, services: Sequence[Service]) -> None:
    names = ", ".join(service.instance for service in services) or "nothing"
    report_change(f"{verb} {names}", target.project.owner.project)


@click.command()
@click.argument("services", nargs=-1)
@with_target
def start(target: Target, services: tuple[str, ...]) -> None:
    """Start SERVICES and their dependencies, or all services.

    To apply changes of the Compose file, use "up" instead.
    """
    stack, site = _observe(target, services)
    starts = _to_start(target, stack, site, services)
    _carry_out(target, stack, site, (), starts)
    _report(target, "Started", starts)


@click.command()
@click.argument("services", nargs=-1)
@with_target
def stop(target: Target, services: tuple[str, ...]) -> None:
    """Stop SERVICES, or all services.

    Each service is stopped before the services that it depends on. The instances and their data are kept.
    """
    stop_services(target, services)


def stop_services(target: Target, services: Sequence[str]) -> None:
    """Stop the named services, or all services if `services` is empty, and print what was stopped."""
    stack, site = _observe(target, services)
    stops = [service for service in stack.services if not services or service.name in services]
    _carry_out(target, stack, site, stops, ())
    _report(target, "Stopped", stops)


@click.command()
@click.argument("services", nargs=-1)
@with_target
def restart(target: Target, services: tuple[str, ...]) -> None:
    """Stop and start SERVICES, or all services.

    If a running service depends on a restarted service with "restart: true" in its depends_on, it is restarted too.

    To apply changes of the Compose file, use "up" instead.
    """
    stack, site = _observe(target, services)
    dependents = selection.with_restarted_dependents(stack.services, services).difference(services)
    running = (service.name for service in stack.services if site.instances[service.instance]["status"] != "Stopped")
    names = dependents.intersection(running).union(services)
    starts = _to_start(target, stack, site, names)
    restarts = [service for service in starts if not services or service.name in names]
    _carry_out(target, stack, site, restarts, starts)
    _report(target, "Restarted", restarts)
    # With Docker, this is how an edited configuration file takes effect.
    if any(stack.owner.owns(volume) and volume["config"].keys() & {COPY, SOURCE} for volume in site.volumes.values()):
        echo('Note: if you have edited a file that a service mounts, run "lxd-node compose up" to apply the edit')


@click.command()
@click.option("-a", "--all", "with_one_offs", is_flag=True, help='Also list the temporary containers of "compose run".')
@format_option
@click.argument("services", nargs=-1)
@with_target
def ps(target: Target, with_one_offs: bool, style: str, services: tuple[str, ...]) -> None:
    """List SERVICES, or all services, with their instances, their health, and where outside clients reach them.

    Services that have stopped are listed too.
    """
    site = target.project.observe()
    instances = target.instances(site, services)
    one_offs = plan.one_offs(target.project.owner, site).values() if with_one_offs else ()
    instances += [one_off for one_off in one_offs if not services or one_off["config"].get(SERVICE) in services]
    in_cluster = ("location", "ports_survive_failover") if site.member else ()
    rows = [_row(site, instance) for instance in instances]
    show(rows, ("service", "instance", "status", "health", *in_cluster, "ports"), style)


def _row(site: ProjectObjects, instance: Json) -> Json:
    state = instance.get("state", {})
    status = instance["status"]
    if status == "Stopped" and (state.get("failure") or {}).get("is_restarting"):
        status = "Restarting"
    elif status == "Stopped" and "exit_status" in state:
        status = f"Exited ({state['exit_status']})"
    return {
        "service": instance["config"].get(SERVICE, ""),
        "instance": instance["name"],
        "status": status,
        "health": state.get("health", {}).get("status", ""),
        "location": site.member and instance["location"],
        "ports_survive_failover": endpoint_cells(instance)["survives_failover"],
        "ports": [endpoint["description"] for endpoint in instance.get("endpoints", ())],
    }


@click.command()
@directory_option
@project_option
@click.option("-a", "--all", is_flag=True, expose_value=False, hidden=True)
@format_option
def ls(directory: str | None, project: str, style: str) -> None:
    """List the project's stacks that come from Compose files, including those that are stopped."""
    instances = Project(Client(state_directory(directory)), Owner("", project)).get("instances", recursion="1")
    by_stack = defaultdict[str, list[Json]](list)
    for instance in instances:
        name = instance["config"].get("user.compose.stack", "")
        if Owner(name, project).owns(instance):
            by_stack[name].append(instance)
    rows = []
    for name, found in sorted(by_stack.items()):
        counts = Counter(instance["status"].lower() for instance in found)
        status = ", ".join(f"{state} ({count})" for state, count in sorted(counts.items()))
        location = found[0]["location"]
        rows.append({"name": name, "location": "" if location == "none" else location, "status": status})
    in_cluster = ("location",) if any(row["location"] for row in rows) else ()
    show(rows, ("name", *in_cluster, "status"), style)


def _parse_tail(_context: click.Context, _option: click.Parameter, value: str) -> int | None:
    if value != "all" and not value.isdecimal():
        raise click.BadParameter('Use a number of lines, or "all"')
    return None if value == "all" else int(value)


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Keep printing new output, also across restarts, until interrupted.")
@click.option("-n", "--tail", default="all", metavar="N", callback=_parse_tail, help="Begin with the last N lines.")
@click.argument("services", nargs=-1)
@partial(with_target, without=["-f"])
def logs(target: Target, follow: bool, tail: int | None, services: tuple[str, ...]) -> None:
    """Print the output of SERVICES, or of all services, with the service's name before each line."""
    project = target.project
    instances = target.instances(_observe(target, services)[1], services)
    results: queue.SimpleQueue[ApiError | None] = queue.SimpleQueue()

    def show_lines(instance: Json) -> None:
        failure = None
        service = escape_unprintable(instance["config"].get(SERVICE, instance["name"]))
        output = read_output(project.client, project.owner.project, instance["name"], follow=follow, tail=tail)
        try:
            for line in _lines(output):
                echo_log(f"{service} | {line}\n")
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
