"""Preflight checks of a container's configuration against this host. They change nothing."""

from lxdnode.drivers.errors import DriverError
from lxdnode.node.containers import rules
from lxdnode.node.containers.records import expand
from lxdnode.node.containers.running import starting
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft


async def check_next_start(node: Node, runner: Runner, id: str) -> None:
    """Validate the settings that take effect only at a container's next start.

    These are its ID map, `raw.lxc` and, while it is stopped, its AppArmor profile.

    Raises:
        NodeError: The ID map or `raw.lxc` is invalid.
        DriverError: The AppArmor profile is invalid.
    """
    found = expand(node.store.view(), id)
    rules.complete(Draft(node.log.state), id, runner.host)  # Dry run, for validation only.
    if found.config.get("raw.apparmor") and runner.live(id) is None:
        await runner.apparmor.check(starting.confinement(found.name, found.config))
    await check_raw(runner, found.config.get("raw.lxc", ""))


async def check_raw(runner: Runner, lines: str) -> None:
    """Raise NodeError if liblxc cannot parse a `raw.lxc` value."""
    try:
        if lines:
            await runner.runtime.check(lines)
    except DriverError:
        raise NodeError("Failed to load raw.lxc") from None
