"""List the lxd-node source files that a container launch executes.

Files that call into other files are listed first, because a reader must open those. With the argument `daemon`, this
runs a daemon that records the calls made for client requests in any task or thread.
"""

import os
import signal
import sys
import tempfile
import threading
from contextvars import ContextVar
from pathlib import Path
from types import FrameType
from typing import Any

from lxdnode.api.server.listener import Server
from lxdnode.node.cli import main as run
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Cluster, Daemon, within

_NOTES = "STOPS_NOTES"
"""Environment variable that names the output file, which has one "CALLER CALLED" line per pair of files."""
_for_client: ContextVar[bool] = ContextVar("for_client", default=False)
_calls: set[str] = set()


def _file_of(frame: FrameType | None) -> str:
    """Return the innermost lxd-node source file in a stack."""
    while frame is not None and "/lxdnode/" not in frame.f_code.co_filename:
        frame = frame.f_back
    return frame.f_code.co_filename.rpartition("/lxdnode/")[2] if frame else "-"


def _record_call(frame: FrameType, event: str, _argument: Any) -> None:
    code = frame.f_code
    if event == "call" and _for_client.get() and "/lxdnode/" in code.co_filename and code.co_name != "<module>":
        _calls.add(f"{_file_of(frame.f_back)} {_file_of(frame)}\n")


def _write(_number: int, _frame: FrameType | None) -> None:
    """Write the calls recorded since the previous signal."""
    file = Path(os.environ[_NOTES])
    file.with_suffix(".new").write_text("".join(sorted(_calls)))
    file.with_suffix(".new").rename(file)
    _calls.clear()


def _serve_traced() -> None:
    serve = Server.serve

    async def followed(self: Server, *arguments: Any) -> None:
        _for_client.set(True)  # Tasks and threads started from here inherit the value.
        await serve(self, *arguments)

    # mypy rejects assignments to methods.
    Server.serve = followed  # type: ignore[method-assign, assignment]
    signal.signal(signal.SIGUSR1, _write)
    threading.setprofile(_record_call)
    sys.setprofile(_record_call)
    run()


def _launch(server: Daemon, notes: Path) -> set[tuple[str, str]]:
    """Return the (caller, called) file pairs for creating and starting one container."""
    server.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    server.post("/1.0/networks", {"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}})
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}
    server.put(
        "/1.0/profiles/default", {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}, "e": nic}}
    )
    image = server.call("POST", "/1.0/images", unified(assemble(find_busybox())))["metadata"]["fingerprint"]
    for name in ("first", "second"):  # The first launch includes one-time work.
        notes.unlink(missing_ok=True)
        server.signal(signal.SIGUSR1)
        within(10, "notes", notes.exists)
        notes.unlink()
        server.post("/1.0/containers", {"name": name, "source": {"type": "image", "fingerprint": image}})
        server.put(f"/1.0/containers/{name}/state", {"action": "start"})
        server.signal(signal.SIGUSR1)
        within(10, "notes", notes.exists)
    return {(line.split()[0], line.split()[1]) for line in notes.read_text().splitlines()}


def main() -> None:
    """Launch a container and print the files."""
    with tempfile.TemporaryDirectory(prefix="lxdn-stops-", dir="/tmp") as directory:
        Path(directory).chmod(0o711)
        created = Cluster(Path(directory) / "s", 1, f"st{os.getpid():x}", "10.105.0")
        created[1].program = [sys.executable, "-m", "tests.harness.trace_launch"]
        created[1].extra |= {"PYTHONPATH": os.pathsep.join(["src", "."]), _NOTES: f"{directory}/notes"}
        try:
            calls = _launch(created.start()[1], Path(directory) / "notes")
        finally:
            created.stop()
    leading = {caller for caller, called in calls if caller != called} - {"-"}
    passed = leading | {called for _, called in calls}
    print("\n".join([*sorted(leading), "", *sorted(passed - leading)]))
    print(f"\n{len(passed)} files, of which {len(leading)} lead on to others")


if __name__ == "__main__":
    if sys.argv[1:]:
        _serve_traced()
    else:
        main()
