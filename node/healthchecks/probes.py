"""Probe a running instance once. The guest is untrusted, so time and data are bounded."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import CommandRefused, NodeError, error_message
from lxdnode.node.http.connection import Exchange
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.sessions.execution import CommandRequest, ExecSession
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.records.healthcheck_keys import Check
from lxdnode.node.records.instances import Expanded

_MAX_OUTPUT = 1 << 20
_MAX_MESSAGE_LENGTH = 300


@dataclass(frozen=True)
class Failure:
    """Why a probe has failed. `output` is the end of what its command has written."""

    message: str
    output: str = ""


async def probe(runner: Runner, instance: Expanded, live: InstanceHandle, check: Check) -> Failure | None:
    """Run all parts of a health check, and return the first failure or None."""
    try:
        with trio.fail_after(check.timeout), unwrap_exception_groups():
            if check.tcp:
                async with _connected(live, check.tcp):
                    pass
            if check.http:
                await _get(live, check.http)
            if check.command:
                main = live.main_process()
                request = CommandRequest(
                    list(check.command),
                    environment={"HOME": main.home} if main.home else {},
                    user=main.uid,
                    group=main.gid,
                    directory=main.directory,
                )
                status, output = await ExecSession(runner, instance, request).run_and_capture(_MAX_OUTPUT)
                if status:
                    return Failure(f"The command exited with status {status}", output)
    except trio.TooSlowError:
        return Failure(f"The probe did not finish within {check.timeout} s")
    except CommandRefused as error:  # Viewers get the message, but neither the command nor its output.
        return Failure("The command could not be run", str(error))
    except (NodeError, DriverError, OSError) as error:
        return Failure(error_message(error)[:_MAX_MESSAGE_LENGTH])
    return None


async def _get(live: InstanceHandle, target: str) -> None:
    port, _, path = target.partition("/")
    headers = {"host": f"localhost:{port}", "user-agent": "lxd-node-healthcheck", "connection": "close"}
    async with _connected(live, int(port)) as stream:
        exchange = Exchange(stream)
        await exchange.send("GET", f"/{path}", headers, b"")
    if exchange.status >= 400:
        raise NodeError(f"Port {port} answered with HTTP status {exchange.status}")


@asynccontextmanager
async def _connected(live: InstanceHandle, port: int) -> AsyncIterator[trio.SocketStream]:
    """Connect to the first of the guest's addresses that accepts, or raise NodeError."""
    reasons = []
    for address, open_socket in (await live.probe_addresses()).items():
        try:
            sock = trio.socket.from_stdlib_socket(await open_socket())
        except OSError as error:  # The kernel may lack IPv6.
            reasons.append(str(error))
            continue
        with sock:
            try:
                await sock.connect((address, port))
            except OSError as error:
                reasons.append(os.strerror(error.errno or 0))
                continue
            yield trio.SocketStream(sock)
            return
    reasons.append("the instance has no address on a managed network. Use healthcheck.command instead")
    raise NodeError(f"Cannot connect to port {port}: {reasons[0]}")
