"""Keep `lxd-node init` from conflicting with an LXD that is installed on the same host."""

import os
from collections.abc import Collection
from itertools import count
from pathlib import Path

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.client import DEFAULT_DIRECTORY

STATE_DIRECTORIES = (Path("/var/lib/lxd"), Path("/var/snap/lxd/common/lxd"))


def has_network(name: str) -> bool:
    """Return whether LXD manages a network of this name. Its bridge may not exist while LXD is stopped."""
    return any(os.path.lexists(directory / "networks" / name) for directory in STATE_DIRECTORIES)


def free_bridge_name(used: Collection[str]) -> str:
    """Return the first name `lxdbrN` that is neither in `used` nor a network of LXD."""
    return next(name for name in map("lxdbr{}".format, count()) if name not in used and not has_network(name))


def client_hint(socket: Path) -> str:
    """Return instructions for pointing `lxc` at a system-wide daemon's socket, or "" if it needs none."""
    default = Path(os.environ.get("LXD_DIR") or STATE_DIRECTORIES[0]) / "unix.socket"
    if socket.parent != Path(DEFAULT_DIRECTORY) or os.path.realpath(default) == os.path.realpath(socket):
        return ""
    command = shell_command("lxc remote add lxd-node", f"unix://{socket}")
    return (
        f"lxc connects to {default} by default, which is not this server. To use lxd-node, run as each user:\n"
        f"  {command}\n"
        "  lxc remote switch lxd-node"
    )
