"""The `lxd-node status` command."""

import json
from typing import Any

import click

from lxdnode.node.cli import remotes
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, endpoint_cells, escape_unprintable, show, with_local_times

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

    The command also lists where clients outside of the cluster reach each instance, and whether that address still
    works after a failover.

    The command needs no quorum, and does not wait for a member that does not respond.

    The exit code is 4 if a service is down, 3 if something is at risk or was not checked, 0 if all is well, and 1 if
    the daemon does not respond. A problem that was acknowledged with "lxd-node warning ack" is listed, but does not
    affect the exit code.
    """
    client = Client(state_directory(directory), _RESPONSE_TIMEOUT)
    try:
        report = client.request("GET", "/1.0/health-checks")
    except ApiError as error:
        if error.code or client.remote:
            raise
        raise ApiError(f'{error}. Run "lxd-node doctor" here, or "lxd-node status" on another member') from error
    if style == "json":
        echo(json.dumps(report, indent=2))
    else:
        _print(report)
    impacts = {finding["impact"] for finding in report["findings"] if not finding["is_acknowledged"]}
    if "down" in impacts:
        return _EXIT_DOWN
    return _EXIT_RISK if "risk" in impacts or report["unchecked"] else 0


def _print(report: dict[str, Any]) -> None:
    findings = report["findings"]
    # An incident is listed where its worst finding would be. The findings are sorted, the worst first.
    pending = [finding for finding in findings if not finding["is_acknowledged"]]
    sections = [(*_HEADINGS[impact], [item for item in pending if item["impact"] == impact]) for impact in _HEADINGS]
    sections.append(("ACKNOWLEDGED", "reset", [finding for finding in findings if finding["is_acknowledged"]]))
    told = set[int]()
    for heading, color, own in sections:
        listed = [finding for finding in own if finding["incident"] not in told]
        if listed:
            echo(heading, color=color, bold=True)
        for finding in listed:
            if (index := finding["incident"]) is None:
                _print_finding(finding, "  ")
            elif index not in told:
                told.add(index)
                _print_incident(report["incidents"][index], [item for item in findings if item["incident"] == index])
    if report["unchecked"]:
        echo("NOT CHECKED", color="yellow", bold=True)
        for reason in report["unchecked"].values():
            echo(f"  {escape_unprintable(reason)}\n")
    elif all(finding["impact"] == "notice" for finding in findings):
        echo("Nothing is down, and the checks found no risk.\n", color="green", bold=True)
    _print_services(report.get("services") or [])
    for name, protection in report["protection"].items():
        echo(f"{name + ':':<10}{protection['status']}. {protection['message']}")
    advice = [finding["remedy"] for finding in findings]
    advice += [protection["message"] for protection in report["protection"].values()]
    hint = remotes.switch_hint(click.get_current_context(), ": ".join(advice))
    if hint:
        echo(f"\n{hint}")


def _print_incident(incident: dict[str, Any], findings: list[dict[str, Any]]) -> None:
    echo(f"  {_readable(incident['story'])}.", bold=True)
    for finding in findings:
        if finding["message"] == incident["story"]:
            echo(f"    Fix: {_readable(finding['remedy'])}")
    echo()
    for finding in findings:
        if finding["message"] != incident["story"] and finding["code"] != "failed_over":  # The story has those.
            _print_finding(finding, "    ")


def _print_finding(finding: dict[str, Any], indent: str) -> None:
    where = f"On {', '.join(finding['members'])}: " if finding["members"] else ""
    echo(indent + _readable(where + finding["message"]))
    echo(f"{indent}  Fix: {_readable(finding['remedy'])}\n")


def _readable(text: str) -> str:
    return escape_unprintable(with_local_times(text))


def _print_services(services: list[dict[str, Any]]) -> None:
    """Print where outside clients reach the instances. A long list would hide the findings, so it is cut."""
    if not services:
        return
    echo("SERVICES", bold=True)
    rows = [service | endpoint_cells(service) for service in services[:_MAX_SERVICES]]
    for row in rows:
        if not row.get("member_responds", True):
            row["location"] += " (does not respond)"
    columns = ["name", "address", *(["location", "survives_failover"] if services[0]["location"] else [])]
    is_default = all(row["project"] == "default" for row in rows)
    show(rows, columns if is_default else ["project", *columns], "table")
    if len(services) > _MAX_SERVICES:
        echo(f"And {len(services) - _MAX_SERVICES} more. To list them all, use --format=json")
    echo()
