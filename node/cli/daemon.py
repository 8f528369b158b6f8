"""The `daemon`, `waitready`, `shutdown` and `version` commands."""

import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.command_setup import INSTALL_DAEMON
from lxdnode.node.cli.output import echo, progress
from lxdnode.node.errors import NodeError
from lxdnode.node.version import LXD_VERSION

directory_option: Callable[[Any], Any] = click.option(
    "--dir", "directory", metavar="DIR", help="Use the daemon of this host that has this state directory."
)


@contextmanager
def _importing_daemon() -> Iterator[None]:
    """Make the import of the daemon cheaper. The other commands do not import it at all."""
    for unused in ("rich", "greenlet"):  # structlog imports these if they are installed.
        sys.modules.setdefault(unused, None)  # type: ignore[arg-type]  # Python's way to declare a module missing.
    gc.disable()  # Collections would scan all modules again and again, and free little.
    yield
    gc.freeze()
    gc.enable()


@click.command()
@directory_option
@click.option("--logfile", metavar="FILE", help="Write the log to FILE instead of stderr.")
@click.option("--group", metavar="GROUP", help="Group that may use the unix socket.")
@click.option("--verbose", is_flag=True, help="Log informational messages.")
@click.option("--debug", is_flag=True, help="Log debug messages.")
def daemon(directory: str | None, logfile: str | None, group: str | None, verbose: bool, debug: bool) -> None:
    """Run the daemon in the foreground.

    SIGTERM and SIGINT stop the daemon and leave instances running. SIGPWR stops the instances first.
    """
    if not any(Path(__file__).parents[2].glob("drivers/lxc/_interposer*.so")):
        raise ApiError(f"This installation was built without the daemon's C code and web UI. {INSTALL_DAEMON}")
    with _importing_daemon():
        from lxdnode.node.daemon import run

    level = "debug" if debug else "info" if verbose else "warning"
    try:
        run(state_directory(directory), logfile=logfile, group=group, level=level)
    except NodeError as error:
        raise ApiError(str(error)) from error


@click.command()
@directory_option
@click.option("--timeout", type=float, metavar="SECONDS", help="Maximum time to wait (default: no limit).")
def waitready(directory: str | None, timeout: float | None) -> None:
    """Wait until the daemon is ready and has started its instances."""
    with progress("waiting for the daemon"):
        Client(state_directory(directory)).wait_ready(timeout)


@click.command()
@directory_option
@click.option(
    "--timeout", type=float, metavar="SECONDS", help="Maximum time to wait for the daemon to exit (default: no limit)."
)
@click.option("--force", "-f", is_flag=True, help="Interrupt running operations instead of waiting for them.")
def shutdown(directory: str | None, timeout: float | None, force: bool) -> None:
    """Stop this member's instances and its daemon, and wait for the daemon to exit.

    Running operations, such as copies and exports, first get core.shutdown_timeout minutes to finish.
    """
    from lxdnode.drivers.linux.process import Process  # Slow to import, and no other command needs it.

    client = Client(state_directory(directory), timeout)
    with progress("stopping the instances"):
        # The socket does not show whether the daemon has exited, because it may belong to systemd.
        process = Process.open(client.request("GET", "/1.0")["environment"]["server_pid"])
        client.request("PUT", f"/internal/shutdown?wait=false&force={int(force)}")
        deadline = None if timeout is None else time.monotonic() + timeout
        while client.socket.exists() and (process is None or process.alive):
            if deadline is not None and time.monotonic() >= deadline:
                raise ApiError(f"the daemon is still running after {timeout:g} s. See its log: journalctl -u lxd-node")
            time.sleep(0.05)


@click.command()
def version() -> None:
    """Print the version of lxd-node and of the LXD API that it implements."""
    import importlib.metadata  # Slow to import, and no other command needs it.

    echo(f"lxd-node {importlib.metadata.version('lxd-node')} (API of LXD {LXD_VERSION})")
