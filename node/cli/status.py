"""The `lxd-node status` command."""

import json
from typing import Any

import click

from lxdnode.node.cli import remotes
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import endpoint_cells, escape_unprintable, show

_EXIT_RISK, _EXIT_DOWN = 3, 4
_HEADINGS = {"down": ("DOWN", "red"), "risk": ("AT RISK", "yellow"), "notice": ("FOR INFORMATION", "cyan")}
_MAX_SERVICES = 20
_RESPONSE_TIMEOUT = 10.0
"""Seconds after which the daemon counts as hung. It answers within two."""


@click.command()
@directory_option
@click.option(
    "--format", "style", type=click.Choice(["text", "json"]), default="text", show_default=True, help="Output format."
)
def status(directory: str | None, style: str) -> int:
    """Show what is down and what is at risk in the whole cluster, and what to do about it.

    It also lists where clients outside of the cluster reach each instance, and whether that survives a failover.

    This needs no quorum, and does not wait for a member that does not respond.

    The exit code is 4 if a service is down, 3 if something is at risk or was not checked, 0 if all is well, and 1 if
    the daemon does not respond.
    """
    client = Client(state_directory(directory), _RESPONSE_TIMEOUT)
    try:
        report = client.request("GET", "/1.0/health-checks")
    except ApiError as error:
        if error.code or client.remote:
            raise
        raise ApiError(f'{error}. Run "lxd-node doctor" here, or "lxd-node status" on another member') from error
    if style == "json":
        click.echo(json.dumps(report, indent=2))
    else:
        _print(report)
    impacts = {finding["impact"] for finding in report["findings"]}
    if "down" in impacts:
        return _EXIT_DOWN
    return _EXIT_RISK if "risk" in impacts or report["unchecked"] else 0


def _print(report: dict[str, Any]) -> None:
    for impact, (heading, color) in _HEADINGS.items():
        findings = [finding for finding in report["findings"] if finding["impact"] == impact]
        if findings:
            click.secho(heading, fg=color, bold=True)
        for finding in findings:
            where = f"On {', '.join(finding['members'])}: " if finding["members"] else ""
            click.echo(f"  {escape_unprintable(where + finding['message'])}")
            click.echo(f"    Fix: {escape_unprintable(finding['remedy'])}\n")
    if report["unchecked"]:
        click.secho("NOT CHECKED", fg="yellow", bold=True)
        for reason in report["unchecked"].values():
            click.echo(f"  {escape_unprintable(reason)}\n")
    elif all(finding["impact"] == "notice" for finding in report["findings"]):
        click.secho("Nothing is down, and the checks found no risk.\n", fg="green", bold=True)
    _print_services(report.get("services") or [])
    for name, protection in report["protection"].items():
        click.echo(f"{name + ':':<10}{protection['status']}. {protection['message']}")
    advice = [one["remedy"] for one in report["findings"]] + [one["message"] for one in report["protection"].values()]
    hint = remotes.switch_hint(click.get_current_context(), ": ".join(advice))
    if hint:
        click.echo(f"\n{hint}")


def _print_services(services: list[dict[str, Any]]) -> None:
    """Print where outside clients reach the instances. A long list would hide the findings, so it is cut."""
    if not services:
        return
    click.secho("SERVICES", bold=True)
    rows = [service | endpoint_cells(service) for service in services[:_MAX_SERVICES]]
    for row in rows:
        if not row.get("member_responds", True):
            row["location"] += " (does not respond)"
    columns = ["name", "address", *(["location", "survives_failover"] if services[0]["location"] else [])]
    is_default = all(row["project"] == "default" for row in rows)
    show(rows, columns if is_default else ["project", *columns], "table")
    if len(services) > _MAX_SERVICES:
        click.echo(f"And {len(services) - _MAX_SERVICES} more, which --format=json lists")
    click.echo()
