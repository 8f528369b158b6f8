"""Inspect the interfaces in a member's network namespace."""

import json

from tests.harness.daemons import Daemon
from tests.harness.namespaces import run

QUIET = {"ipv4.address": "none", "ipv6.address": "none"}
"""Configuration of a bridge without addresses, which is quick to create."""


def inside(member: Daemon, *argv: str) -> str:
    """Run a command in a member's network namespace."""
    assert member.host is not None
    return run("nsenter", f"--net=/run/netns/{member.host.namespace}", *argv)


def links(member: Daemon) -> set[str]:
    return {link["ifname"] for link in json.loads(inside(member, "ip", "-j", "link"))}
