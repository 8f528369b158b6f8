"""Copy containers, volumes and images between LXD 5.0.2 and lxd-node in every transfer mode of `lxc`.

`scripts/compare migration [WORD...]` prints one line per scenario: `equal`, the error message, or the differences. It
then repeats the copies with each end killed midway. WORDs select the scenarios that contain all of them.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.compat.transferables import KINDS, Transferable
from tests.harness.daemons import PASSWORD, ApiError, Daemon, within
from tests.harness.fs_compare import Tree, differences
from tests.harness.lxd import InteropPair

_STATES = {
    "container": ("stopped", "running"),
    "volume": ("unused", "in use", "with a snapshot"),
    "image": ("unified", "split"),
}
_MODES = ("pull", "push", "relay")
_SERVERS = ("lxd", "lxd-node")
_SLOW = 20_000
"""Link speed in kbit/s for the scenarios that kill an end."""
_SIZE, _MIDDLE = 10, 3 << 20
"""MiB to copy in those scenarios, and the number of bytes after which the end is killed."""


@dataclass(frozen=True)
class Scenario:
    """One row of the matrix. `killed` is the end to kill: "source", "target" or empty."""

    kind: str
    state: str
    source: str
    mode: str
    killed: str = ""

    @property
    def target(self) -> str:
        return _SERVERS[self.source == _SERVERS[0]]

    def __str__(self) -> str:
        direction = "from LXD" if self.source == "lxd" else "to LXD"
        dies = f"{self.killed} dies" if self.killed else ""
        return f"{self.kind:10}{self.state:16}{direction:10}{self.mode:7}{dies:13}"


def scenarios() -> Iterator[Scenario]:
    """Yield all scenarios."""
    for kind, states in _STATES.items():
        for state, source, mode in product(states, _SERVERS, _MODES):
            yield Scenario(kind, state, source, mode)
    for kind, source, mode, killed in product(_STATES, _SERVERS, _MODES, ("source", "target")):
        yield Scenario(kind, _STATES[kind][0], source, mode, killed)


class Matrix:
    """Runs scenarios in sequence between two servers that have the image `bb`."""

    def __init__(self, neighbours: InteropPair) -> None:
        self._neighbours = neighbours
        self._client = neighbours.lxd_node
        self._count = 0
        for name, address in neighbours.addresses.items():
            arguments = (name, f"https://{address}", "--accept-certificate", f"--password={PASSWORD}")
            self._client.lxc("remote", "add", *arguments)

    def run_scenario(self, way: Scenario) -> str:
        """Run a scenario and describe its outcome."""
        self._count += 1
        goods: Transferable = KINDS[way.kind](f"{way.kind}-{self._count}", way.state)
        source, target = (self._neighbours.servers[name] for name in (way.source, way.target))
        try:
            goods.make(source, _SIZE if way.killed else 0)
            return self._interrupt(way, goods) if way.killed else self._copy(way, goods)
        finally:
            for server in (source, target):
                goods.remove(server)

    def _ask(self, way: Scenario, goods: Transferable) -> str:
        """Run the copy and return its error message, or "" on success."""
        arguments = (*goods.copy, goods.address(way.source), goods.target(way.target), "--mode", way.mode)
        try:
            done = self._client.lxc(*arguments, check=False)
        except subprocess.TimeoutExpired:
            return "no answer within 60 s"
        return done.stderr.decode().strip().replace("\n", "; ") or "failed" if done.returncode else ""

    def _copy(self, way: Scenario, goods: Transferable) -> str:
        if words := self._ask(way, goods):
            return f"refused: {words}"
        source, target = (self._neighbours.servers[name] for name in (way.source, way.target))
        was = goods.look(source)
        if differs := differences(was, goods.look(target)):
            return f"differs: {differs}"
        goods.use(target)
        differs = differences(_odd(was), _odd(goods.look(target)))
        return f"differs once it is used: {differs}" if differs else "equal"

    def _interrupt(self, way: Scenario, goods: Transferable) -> str:
        """Kill one end midway, restart it and describe what is left."""
        source, target = (self._neighbours.servers[name] for name in (way.source, way.target))
        victim = source if way.killed == "source" else target
        was, before = goods.look(source), _kept(target)
        with ThreadPoolExecutor(1) as pool, self._neighbours.slow(_SLOW) as passed:
            asked = pool.submit(self._ask, way, goods)
            within(30, "the transfer is in progress", lambda: asked.done() or passed() > _MIDDLE)
            if asked.done():
                return f"refused: {asked.result()}"
            victim.kill()
            words = asked.result()
        self._neighbours.revive(victim)
        if way.source == "lxd" and victim is target:  # LXD 5.0.2 sometimes exits after it has lost its target.
            source.kill()
            self._neighbours.revive(source)
        if not words:  # In relay mode, `lxc` downloads the whole image before it uploads.
            return "done all the same"
        differs, left = differences(was, goods.look(source)), _left(target, before)
        result = [f"the source differs: {differs}"] * bool(differs) + [f"left: {', '.join(left)}"] * bool(left)
        return "; ".join([*(result or ["nothing left, the source as it was"]), f"again: {self._copy(way, goods)}"])


def _odd(tree: Tree) -> Tree:
    """Return the entries that do not change when the object is used."""
    return {path: facts for path, facts in tree.items() if "odd" in path}


def _kept(server: Daemon) -> set[str]:
    """Return all volumes and image files on a server."""
    directories = (server.directory / "images", *(server.directory / "storage-pools/default").iterdir())
    return {str(path.relative_to(server.directory)) for directory in directories for path in directory.iterdir()}


def _left(server: Daemon, before: set[str]) -> list[str]:
    """Wait for cleanup after the peer was lost, and return the files that remain beyond `before`."""
    try:
        within(15, "the partial transfer is cleaned up", lambda: _kept(server) <= before)
    except AssertionError:
        return sorted(_kept(server) - before)
    return []


def _run_all(matrix: Matrix, chosen: list[Scenario]) -> int:
    """Run the scenarios, print a line for each and return the number of failures."""
    faults = 0
    for way in chosen:
        try:
            outcome = matrix.run_scenario(way)
        except (AssertionError, ApiError, OSError) as error:
            outcome = f"FAILED: {error}"
        print(way, outcome, flush=True)
        # A killed LXD does not remove its partial copy.
        may_leave = way.killed == "target" and way.target == "lxd"
        faults += "differs" in outcome or "FAILED" in outcome or ("left:" in outcome and not may_leave)
    return faults


def main(arguments: list[str]) -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Clean up on SIGTERM too.
    chosen = [way for way in scenarios() if set(arguments) <= set(str(way).split())]
    directory = Path(tempfile.mkdtemp(prefix="lxd-node-matrix-"))
    directory.chmod(0o711)
    neighbours = InteropPair(directory, f"lm{os.getpid():x}", "10.97.2")
    (directory / "bb.tar.gz").write_bytes(unified(assemble(find_busybox())))
    try:
        neighbours.start()
        for server in neighbours.servers.values():
            server.lxc("image", "import", f"{directory}/bb.tar.gz", "--alias", "bb")
        return 1 if _run_all(Matrix(neighbours), chosen) else 0
    finally:
        neighbours.stop()
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
