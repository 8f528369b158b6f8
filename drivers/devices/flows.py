"""The connections that the kernel has led through a proxy with `nat`. It remembers each, and goes on leading it after
the rule has gone, for as long as either end sends something.

Owns the note of them, and their end. Rejected: pyroute2, which would take a minute for what root in a container can put
into the kernel's table; and a mark on each connection, as routing and firewalls of the host use those."""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

import msgspec
import structlog

logger = structlog.get_logger(__name__)
KIND = "flows"
"""Of the file that notes them."""
_FIRST_PORT = re.compile(r"^.*? dport=(\d+) ", re.MULTILINE)


class _Flows(msgspec.Struct):
    """`host` and `ports` are what a client has asked for, `target` is where it was led. No `host`: any."""

    protocol: str
    host: str
    ports: frozenset[int]
    target: str


def keep(note: Path, protocol: str, host: str, ports: Iterable[int], target: str) -> None:
    """Notes which connections are a proxy's: those to some ports of `host`, "" for any, that are led to `target`."""
    note.write_bytes(msgspec.json.encode(_Flows(protocol, host, frozenset(ports), target)))


def end(note: Path) -> None:
    """Ends the connections that a file notes, and removes it. A failure is logged: it must keep no device. Blocks."""
    try:
        if noted := note.read_bytes():  # A power cut can leave it empty.
            _forget(msgspec.json.decode(noted, type=_Flows))
    except (OSError, subprocess.CalledProcessError) as error:
        words = "the connections through a removed proxy go on: install conntrack, and end them with that"
        logger.warning(words, note=str(note), error=str(error))
    note.unlink(missing_ok=True)


def _forget(flows: _Flows) -> None:
    """conntrack takes one port at a time, and a proxy may have thousands: it is asked first which are in use."""
    these = ["--dst-nat", "--proto", flows.protocol, "--reply-src", flows.target]
    these += ["--orig-dst", flows.host] if flows.host else []
    listed = subprocess.run(["conntrack", "--dump", *these], capture_output=True, text=True, check=True).stdout
    for port in flows.ports & set(map(int, _FIRST_PORT.findall(listed))):
        command = ["conntrack", "--delete", *these, "--orig-port-dst", str(port)]
        subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # It fails when none is left.
