"""The `lxd-node doctor` command."""

import json
import os
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.command_setup import has_daemon
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.doctor_vm import Trial
from lxdnode.node.cli.output import echo, escape_unprintable

_EXIT_FINDINGS, _EXIT_HIGH_SEVERITY = 3, 4
_COLORS = {"low": "cyan", "moderate": "yellow", "high": "red"}
_RESPONSE_TIMEOUT = 10.0
"""Seconds on an idle host after which a daemon that does not respond counts as hung."""


@click.command()
@directory_option
@click.option("--target", metavar="MEMBER", help="Check this cluster member instead of the local one.")
@click.option(
    "--format", "style", type=click.Choice(["text", "json"]), default="text", show_default=True, help="Output format."
)
@click.option("--vm", "boots_vm", is_flag=True, help="Instead, boot a temporary virtual machine and report each step.")
@click.option("--vm-image", metavar="IMAGE", help="Like --vm, but with this local image instead of a download.")
def doctor(directory: str | None, target: str | None, style: str, boots_vm: bool, vm_image: str | None) -> int:
    """Check this host and its cluster for problems, and say how to fix them.

    The command repairs nothing. If the daemon is down, the command still runs the checks that do not need the daemon.
    In that case, you must run it as root.

    The exit code is 0 without findings, 4 if a finding has high severity, 3 for other findings, and 1 if the checks
    could not be run.
    """
    if boots_vm or vm_image:
        show = _print_step if style == "text" else lambda _step, _result: None
        report = Trial(Client(state_directory(directory)), target or "", vm_image or "", show).run()
    else:
        report = _collect(state_directory(directory), target)
    if style == "json":
        echo(json.dumps(report, indent=2))
    else:
        _print(report)
    severities = {finding["severity"] for finding in report["findings"]}
    return _EXIT_HIGH_SEVERITY if "high" in severities else _EXIT_FINDINGS if severities else 0


def _collect(directory: Path, target: str | None) -> Any:
    """Have the daemon run the checks, since its namespaces and limits are what matters, or else run them here."""
    client = Client(directory, scaled_timeout(_RESPONSE_TIMEOUT))
    try:
        client.request("GET", "/1.0")
    except ApiError as error:
        if target or error.code or client.remote or not has_daemon():
            raise
        if os.geteuid() != 0:
            raise ApiError(f"{error}. Run this command as root to check the host without the daemon") from error
        import msgspec

        from lxdnode.node.diagnostics.checks import check_without_daemon  # Slow to import.

        cause = f"Cannot reach the daemon at {directory}/unix.socket: {error.__cause__}"
        return msgspec.to_builtins(check_without_daemon(directory, cause))
    return Client(directory).request("GET", f"/internal/doctor?target={quote(target or '', safe='')}")


def _print_step(step: str, result: str) -> None:
    echo("OK", color="green", bold=True, nl=False)
    echo(f" {step}: {escape_unprintable(result)}")


def _print(report: dict[str, Any]) -> None:
    for finding in report["findings"]:
        echo(finding["severity"].upper(), color=_COLORS[finding["severity"]], bold=True, nl=False)
        echo(f" {finding['check']}: {escape_unprintable(finding['message'])}")
        echo(f"  Fix: {escape_unprintable(finding['remedy'])}\n")
    for check, reason in sorted(report["skipped"].items()):
        echo(f"Skipped {check}: {escape_unprintable(reason)}")
    count = len(report["findings"])
    echo(f"{count or 'No'} finding{'s' * (count != 1)}. {len(report['passed'])} checks passed.")
